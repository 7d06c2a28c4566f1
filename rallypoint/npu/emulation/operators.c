/* The aclnn operators that take one element at a time.
 *
 * A result is what torch computes on a CPU: both operands are brought to one type (common_type), whole numbers wrap, and
 * reals are rounded once to the result's type.
 */
#include "cann.h"

#include <math.h>
#include <string.h>

/* On a CPU, torch computes halves in float32. It rounds a scalar to a half for a sum, but not for a product. */
static int computes_in(int type) { return type == FLOAT64 ? FLOAT64 : FLOAT32; }

/* A float outside the integer type's range converts differently on each kind of processor. */
static void store_number(const executor *it, char *out, double value) {
  int type = it->out->type;
  store_real(out, type, value);
  if (is_whole(type) && type != BOOL && load_real(out, type) != trunc(value))
    refuse("%s of %g into type %d", it->name, value, type);
}

static void copy_one(const executor *it, char *out, const char *a, const char *b) {
  int from = it->a->type, to = it->out->type;
  if (from == to) memcpy(out, a, element_size(to));
  else if (is_whole(from)) store_whole(out, to, load_whole(a, from));
  else store_number(it, out, load_real(a, from));
}
int copy(const executor *it) { return each_element(it, copy_one); }

OPERATOR(InplaceCopy, (tensor *out, tensor *a), copy, out, a)
OPERATOR(Cast, (tensor *a, int type, tensor *out), copy, out, a)

static void fill_one(const executor *it, char *out, const char *a, const char *b) {
  const scalar *number = it->number;
  if (!number) store_whole(out, it->out->type, it->constant);
  else if (it->out->type == INT64 && is_whole(number->type)) store_whole(out, INT64, number->whole);
  else store_number(it, out, number->real);
}
int fill(const executor *it) { return each_element(it, fill_one); }

OPERATOR(InplaceZero, (tensor *out), fill, out)
OPERATOR(InplaceOne, (tensor *out), fill, out, .constant = 1)
OPERATOR(InplaceFillScalar, (tensor *out, scalar *number), fill, out, .number = number)

/* The kinds are booleans, integers and floats, in this order. */
static int kind(int type) { return type == BOOL ? 0 : is_whole(type) ? 1 : 2; }

/* The second operand: an element of b, or a number. */
static int second_type(const executor *it) { return it->b ? it->b->type : it->number->type; }
static int64_t whole_operand(const executor *it, const char *b) {
  return it->b ? load_whole(b, it->b->type) : it->number->whole;
}
static double real_operand(const executor *it, const char *b) {
  return it->b ? load_real(b, it->b->type) : it->number->real;
}

/* The type to which torch brings both operands before it calculates; INT64 is wide enough for two whole numbers. A
   number, or a tensor without dimensions, takes the type of a tensor of its kind. */
static int common_type(const executor *it) {
  int first = it->a->type, second = second_type(it);
  if (first == second) return first;
  if (kind(first) < kind(second)) return it->b || kind(second) == 1 ? second : FLOAT32;
  if (kind(first) > kind(second) || !it->b || (it->a->dims && !it->b->dims)) return first;
  if (it->b->dims && !it->a->dims) return second;
  return kind(first) == 2 ? FLOAT32 : INT64;
}

/* A result is never of a lower kind than an operand, not even in place. */
static int calculate(const executor *it, element_function *function) {
  int out = kind(it->out->type);
  if (kind(it->a->type) > out || kind(second_type(it)) > out)
    return refuse("%s of types %d and %d into type %d", it->name, it->a->type, second_type(it), it->out->type);
  return each_element(it, function);
}

/* out = a + constant * alpha * b: addition and subtraction */
static void add_one(const executor *it, char *out, const char *a, const char *b) {
  int type = it->out->type, common = common_type(it);
  if (is_whole(type)) {
    int64_t first = load_whole(a, it->a->type);
    int64_t second = it->constant * (it->alpha ? it->alpha->whole : 1) * whole_operand(it, b);
    store_whole(out, type, type == BOOL ? first | second : first + second);
  } else {
    double alpha = it->constant * (it->alpha ? rounded(it->alpha->real, computes_in(type)) : 1);
    store_real(out, type, rounded(load_real(a, it->a->type), common) + alpha * rounded(real_operand(it, b), common));
  }
}
static int add(const executor *it) {
  if (it->constant < 0 && (it->a->type == BOOL || second_type(it) == BOOL))
    return refuse("%s of truth values", it->name);
  if (it->alpha && kind(it->alpha->type) == 2 && kind(it->out->type) < 2)
    return refuse("%s of whole numbers times a real", it->name);
  return calculate(it, add_one);
}

static void multiply_one(const executor *it, char *out, const char *a, const char *b) {
  int type = it->out->type, common = common_type(it), second = it->b ? common : computes_in(type);
  if (is_whole(type)) store_whole(out, type, load_whole(a, it->a->type) * whole_operand(it, b));
  else store_real(out, type, rounded(load_real(a, it->a->type), common) * rounded(real_operand(it, b), second));
}
static int multiply(const executor *it) { return calculate(it, multiply_one); }

/* Each operator takes a tensor or, with an s in its name, a scalar. It writes a new tensor or works in place. */
OPERATOR(Add, (tensor *a, tensor *b, scalar *by, tensor *out), add, out, a, b, .alpha = by, .constant = 1)
OPERATOR(Adds, (tensor *a, scalar *b, scalar *by, tensor *out), add, out, a, .number = b, .alpha = by, .constant = 1)
OPERATOR(InplaceAdd, (tensor *a, tensor *b, scalar *by), add, a, a, b, .alpha = by, .constant = 1)
OPERATOR(InplaceAdds, (tensor *a, scalar *b, scalar *by), add, a, a, .number = b, .alpha = by, .constant = 1)

OPERATOR(Sub, (tensor *a, tensor *b, scalar *by, tensor *out), add, out, a, b, .alpha = by, .constant = -1)
OPERATOR(Subs, (tensor *a, scalar *b, scalar *by, tensor *out), add, out, a, .number = b, .alpha = by, .constant = -1)
OPERATOR(InplaceSub, (tensor *a, tensor *b, scalar *by), add, a, a, b, .alpha = by, .constant = -1)
OPERATOR(InplaceSubs, (tensor *a, scalar *b, scalar *by), add, a, a, .number = b, .alpha = by, .constant = -1)

OPERATOR(Mul, (tensor *a, tensor *b, tensor *out), multiply, out, a, b)
OPERATOR(Muls, (tensor *a, scalar *b, tensor *out), multiply, out, a, .number = b)
OPERATOR(InplaceMul, (tensor *a, tensor *b), multiply, a, a, b)
OPERATOR(InplaceMuls, (tensor *a, scalar *b), multiply, a, a, .number = b)

/* torch_npu 2.15 adds truth values with this operator. */
static void or_one(const executor *it, char *out, const char *a, const char *b) {
  store_whole(out, it->out->type, load_real(a, it->a->type) || load_real(b, it->b->type));
}
static int logical_or(const executor *it) { return each_element(it, or_one); }

OPERATOR(LogicalOr, (tensor *a, tensor *b, tensor *out), logical_or, out, a, b)
OPERATOR(InplaceLogicalOr, (tensor *a, tensor *b), logical_or, a, a, b)

/* An integer keeps its lower bits, as when torch converts it to a narrower type. */
static int64_t wrapped(int64_t value, int type) {
  char element[16];
  store_whole(element, type, value);
  return load_whole(element, type);
}

#define COMPARISON(Name, sign)                                                                                      \
  static void Name##_one(const executor *it, char *out, const char *a, const char *b) {                             \
    int type = common_type(it);                                                                                     \
    store_whole(out, it->out->type,                                                                                 \
                is_whole(type)                                                                                      \
                    ? wrapped(load_whole(a, it->a->type), type) sign wrapped(whole_operand(it, b), type)            \
                    : rounded(load_real(a, it->a->type), type) sign rounded(real_operand(it, b), type));            \
  }                                                                                                                 \
  static int Name(const executor *it) { return each_element(it, Name##_one); }                                      \
  OPERATOR(Name##Tensor, (tensor *a, tensor *b, tensor *out), Name, out, a, b)                                      \
  OPERATOR(Name##Scalar, (tensor *a, scalar *b, tensor *out), Name, out, a, .number = b)
COMPARISON(Eq, ==)
COMPARISON(Ne, !=)
COMPARISON(Lt, <)
COMPARISON(Le, <=)
COMPARISON(Gt, >)
COMPARISON(Ge, >=)
