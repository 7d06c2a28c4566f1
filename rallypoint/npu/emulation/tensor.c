/* Tensors, numbers and lists as aclnn operators take them, and how an operator walks over its elements. */
#include "cann.h"

#include <stdlib.h>
#include <string.h>

tensor *aclCreateTensor(const int64_t *size, uint64_t dims, int type, const int64_t *stride, int64_t offset, int format,
                        const int64_t *storage, uint64_t storage_dims, void *data) {
  if (dims > DIMS) {
    refuse("a tensor of %d dimensions", (int)dims);
    return NULL;
  }
  tensor *made = calloc(1, sizeof *made);
  *made = (tensor){.dims = (int)dims, .type = type, .offset = offset, .data = data};
  int64_t step = 1;
  for (int i = (int)dims; i-- > 0; step *= size[i]) {
    made->size[i] = size[i];
    made->stride[i] = stride ? stride[i] : step;
  }
  return made;
}
int aclDestroyTensor(tensor *old) { return freed(old); }

scalar *aclCreateScalar(void *value, int type) {
  scalar *made = calloc(1, sizeof *made);
  *made = (scalar){type, 0, 0};
  if (!is_number(type)) {
    refuse("a number of type %d", type);
  } else {
    made->real = load_real(value, type);
    made->whole = load_whole(value, type);
  }
  return made;
}
int aclDestroyScalar(scalar *old) { return freed(old); }

int_array *aclCreateIntArray(const int64_t *values, uint64_t count) {
  int_array *made = malloc(sizeof *made + count * sizeof *values);
  made->count = count;
  if (count) memcpy(made->value, values, count * sizeof *values);
  return made;
}
int aclDestroyIntArray(int_array *old) { return freed(old); }

tensor_list *aclCreateTensorList(tensor *const *tensors, uint64_t count) {
  tensor_list *made = malloc(sizeof *made + count * sizeof *tensors);
  made->count = count;
  if (count) memcpy(made->of, tensors, count * sizeof *tensors);
  return made;
}
int aclDestroyTensorList(tensor_list *old) {
  for (uint64_t i = 0; old && i < old->count; i++) aclDestroyTensor(old->of[i]);
  free(old);
  return OK;
}

int plan(uint64_t *workspace, executor **made, executor planned) {
  *workspace = 0;
  *made = malloc(sizeof **made);
  if (!*made) return E_MEMORY;
  **made = planned;
  return OK;
}

/* The caller destroys its descriptions of the operands once the operator is queued. */
static void duplicate_operands(executor *it) {
  it->out = duplicate(it->out, sizeof(tensor));
  it->a = duplicate(it->a, sizeof(tensor));
  it->b = duplicate(it->b, sizeof(tensor));
  it->number = duplicate(it->number, sizeof(scalar));
  it->alpha = duplicate(it->alpha, sizeof(scalar));
  if (it->numbers) it->numbers = aclCreateIntArray(it->numbers->value, it->numbers->count);
  if (!it->tensors) return;
  tensor_list *list = aclCreateTensorList(it->tensors->of, it->tensors->count);
  for (uint64_t i = 0; i < list->count; i++) list->of[i] = duplicate(list->of[i], sizeof(tensor));
  it->tensors = list;
}

static int run_operator(void *argument) {
  const executor *it = argument;
  return it->run(it);
}

static void release_operator(void *argument) {
  executor *it = argument;
  const void *blocks[] = {it->out, it->a, it->b, it->number, it->alpha, it->numbers, it};
  aclDestroyTensorList((tensor_list *)it->tensors);
  for (size_t i = 0; i < sizeof blocks / sizeof *blocks; i++) free((void *)blocks[i]);
}

int launch(executor *planned, stream *on) {
  duplicate_operands(planned);
  return enqueue(on, (task){run_operator, release_operator, planned});
}

/* Whether a tensor has the result's shape once its sizes of 1 and its missing dimensions are repeated. */
static int can_be_repeated(const tensor *from, const tensor *out) {
  int missing = from ? out->dims - from->dims : 0;
  for (int i = 0; from && i < from->dims; i++)
    if (missing < 0 || (from->size[i] != 1 && from->size[i] != out->size[missing + i])) return 0;
  return 1;
}

/* The element of a tensor that lines up with a place in ``out``. */
static char *element_at(const tensor *from, const tensor *out, const int64_t *place) {
  int64_t position = from->offset;
  for (int i = 0; i < from->dims; i++)
    if (from->size[i] != 1) position += place[out->dims - from->dims + i] * from->stride[i];
  return from->data + position * (int64_t)element_size(from->type);
}

static int can_be_computed(const executor *it) {
  if (!it->out) return 0;
  if (it->a && !it->b && !it->number && it->a->type == it->out->type) return element_size(it->a->type) != 0;
  return is_number(it->out->type) && (!it->a || is_number(it->a->type)) && (!it->b || is_number(it->b->type));
}

int each_element(const executor *it, element_function *function) {
  int64_t place[DIMS] = {0}, count = 1;
  const tensor *out = it->out;
  if (!can_be_computed(it))
    return refuse("%s on elements of type %d", it->name, it->a ? it->a->type : out ? out->type : -1);
  if (!can_be_repeated(it->a, out) || !can_be_repeated(it->b, out))
    return refuse("%s of such shapes", it->name);
  for (int i = 0; i < out->dims; i++) count *= out->size[i];
  while (count-- > 0) {
    function(it, element_at(out, out, place), it->a ? element_at(it->a, out, place) : NULL,
             it->b ? element_at(it->b, out, place) : NULL);
    for (int i = out->dims; i-- > 0;) {
      if (++place[i] < out->size[i]) break;
      place[i] = 0;
    }
  }
  return OK;
}
