/* The aclnn operators that build a tensor from parts, and those that reduce one. */
#include "cann.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

static int fits(const tensor *part, const tensor *out, int64_t along, int64_t start) {
  if (part->dims != out->dims || start + part->size[along] > out->size[along]) return 0;
  for (int i = 0; i < out->dims; i++)
    if (i != along && part->size[i] != out->size[i]) return 0;
  return 1;
}

static int concatenate(const executor *it) {
  int error = OK;
  int64_t along = it->constant < 0 ? it->constant + it->out->dims : it->constant, start = 0;
  for (uint64_t i = 0; !error && i < it->tensors->count; i++) {
    const tensor *part = it->tensors->of[i];
    tensor view = *it->out;
    if (part->dims == 1 && !part->size[0]) continue; /* an empty list, which torch lets pass among any shapes */
    if (!fits(part, it->out, along, start)) return refuse("%s of such shapes", it->name);
    view.offset += start * view.stride[along];
    memcpy(view.size, part->size, sizeof view.size);
    start += part->size[along];
    error = copy(&(executor){it->name, .out = &view, .a = part});
  }
  return error;
}
OPERATOR(Cat, (tensor_list *parts, int64_t along, tensor *out), concatenate, out, .tensors = parts, .constant = along)

/* ``numbers``: how many elements to put before and after, in pairs, the last dimension first. torch_npu pads what it
   gathers to a multiple of the device's line. */
static int pad(const executor *it) {
  tensor view = *it->out;
  for (int i = 0; i < it->a->dims; i++) {
    uint64_t pair = 2 * (uint64_t)(it->a->dims - 1 - i);
    int64_t before = pair < it->numbers->count ? it->numbers->value[pair] : 0;
    int64_t after = pair + 1 < it->numbers->count ? it->numbers->value[pair + 1] : 0;
    if (before < 0 || after < 0) return refuse("%s by less than nothing", it->name);
    view.offset += before * view.stride[i];
    view.size[i] = it->a->size[i];
  }
  int error = fill(&(executor){it->name, .out = it->out, .number = it->number});
  return error ? error : copy(&(executor){it->name, .out = &view, .a = it->a});
}
OPERATOR(ConstantPadNd, (tensor *a, int_array *pairs, scalar *value, tensor *out), pad, out, a, .numbers = pairs,
         .number = value)

static void accumulate_one(const executor *it, char *out, const char *a, const char *b) {
  char *total = (char *)b;
  if (it->b->type == INT64) store_whole(total, INT64, load_whole(total, INT64) + load_whole(a, it->a->type));
  else store_real(total, FLOAT64, load_real(total, FLOAT64) + rounded(load_real(a, it->a->type), (int)it->constant));
}

static int is_summed(const int_array *along, int dimension, int dims) {
  if (!along || !along->count) return 1;
  for (uint64_t i = 0; i < along->count; i++)
    if (along->value[i] == dimension || along->value[i] + dims == dimension) return 1;
  return 0;
}

/* Each element is brought to the result's type. The totals are kept in 64 bits, in a tensor of the input's shape whose
   summed dimensions have stride 0, and rounded at the end. */
static int sum(const executor *it) {
  tensor totals = *it->a, results = *it->out;
  int64_t count = 1, step = 1;
  if (is_whole(it->out->type) && !is_whole(it->a->type)) return refuse("%s of reals as a whole number", it->name);
  totals.type = results.type = is_whole(it->out->type) ? INT64 : FLOAT64;
  totals.offset = results.offset = 0;
  for (int i = totals.dims; i-- > 0;) {
    int summed = is_summed(it->numbers, i, totals.dims);
    totals.stride[i] = summed ? 0 : count;
    if (!summed) count *= totals.size[i];
  }
  for (int i = results.dims; i-- > 0; step *= results.size[i]) results.stride[i] = step;
  totals.data = results.data = calloc(count + 1, 8);
  executor step_by_step = {.name = it->name, .out = it->a, .a = it->a, .b = &totals, .constant = it->out->type};
  int error = each_element(&step_by_step, accumulate_one);
  if (!error) error = copy(&(executor){it->name, .out = it->out, .a = &results});
  free(totals.data);
  return error;
}
OPERATOR(ReduceSum, (tensor *a, int_array *along, int keep, int type, tensor *out), sum, out, a, .numbers = along)

/* As in torch, the maximum is not a number if any element is not. */
static void keep_larger(const executor *it, char *out, const char *a, const char *b) {
  int type = it->a->type;
  int is_larger = is_whole(type) ? load_whole(a, type) > load_whole(b, type)
                                 : load_real(a, type) > load_real(b, type) || isnan(load_real(a, type));
  if (is_larger) memcpy((char *)b, a, element_size(type));
}

/* The largest of all elements. The collectives on objects need it in torch 2.15. */
static int maximum(const executor *it) {
  tensor first = *it->a;
  if (first.type != it->out->type || first.type == UINT64) return refuse("%s of such types", it->name);
  for (int i = 0; i < first.dims; i++)
    if (!first.size[i]) return refuse("%s of no elements", it->name);
  first.dims = 0;
  int error = copy(&(executor){it->name, .out = it->out, .a = &first});
  return error ? error : each_element(&(executor){it->name, .out = it->a, .a = it->a, .b = it->out}, keep_larger);
}
OPERATOR(Max, (tensor *a, tensor *out), maximum, out, a)
