/* Memory of host and devices, and copies. */
#include "cann.h"

#include <stdlib.h>
#include <string.h>

#define HBM ((size_t)64 << 30)
#define DEVICE_TO_DEVICE 3 /* of aclrtMemcpyKind */
#define PAGE 4096
#define MARK 0x52616c6c79506f74ull

/* Before each block of device memory, on a page of its own so that the block is aligned as real ones are. */
typedef struct {
  uint64_t mark;
  size_t size;
  int device;
} header;

static _Atomic size_t used[MOST_DEVICES];

int aclrtMalloc(void **block, size_t size, int policy) {
  int device = current_device();
  void *page = NULL;
  *block = NULL;
  if (device < 0) return E_CONTEXT;
  if (size > HBM) return E_MEMORY;
  if ((used[device] += size) > HBM || posix_memalign(&page, PAGE, PAGE + size)) {
    used[device] -= size;
    return E_MEMORY;
  }
  *(header *)page = (header){MARK, size, device};
  *block = (char *)page + PAGE;
  return OK;
}
int aclrtMallocAlign32(void **block, size_t size, int policy) { return aclrtMalloc(block, size, policy); }

int aclrtFree(void *block) {
  if (!block) return OK;
  header *page = (header *)((char *)block - PAGE);
  if (page->mark != MARK) return E_PARAMETER;
  used[page->device] -= page->size;
  page->mark = 0;
  free(page);
  return OK;
}

int aclrtGetMemInfo(int kind, size_t *free_size, size_t *total) {
  int device = current_device();
  if (device < 0) return E_CONTEXT;
  *total = HBM;
  *free_size = HBM - used[device];
  return OK;
}

void *allocate(size_t size) {
  void *block = malloc(size);
  if (!block) lose(E_MEMORY, "the host is out of memory");
  return block;
}

void *duplicate(const void *block, size_t size) {
  void *made = block ? allocate(size) : NULL;
  return made ? memcpy(made, block, size) : NULL;
}

int freed(void *block) {
  free(block);
  return OK;
}

int aclrtMallocHost(void **block, size_t size) { return posix_memalign(block, 64, size ? size : 1) ? E_MEMORY : OK; }
int aclrtMallocHostWithCfg(void **block, uint64_t size, void *configuration) { return aclrtMallocHost(block, size); }
int aclrtFreeHost(void *block) { return freed(block); }

int aclrtMemcpy(void *to, size_t room, const void *from, size_t size, int kind) {
  if (size > room) return E_PARAMETER;
  /* After a timeout, torch_npu raises the error of the synchronization that precedes its copy, as users report it. */
  if (lost() == E_LOST) return E_LOST;
  memmove(to, from, size);
  return OK;
}
int aclrtMemset(void *to, size_t room, int32_t value, size_t size) {
  if (size > room) return E_PARAMETER;
  if (lost()) return lost();
  memset(to, value, size);
  return OK;
}

/* A queued copy, or without `from` a queued fill. */
typedef struct {
  void *to;
  const void *from;
  size_t size;
  int32_t value;
} transfer;

static int run_transfer(void *argument) {
  const transfer *it = argument;
  if (it->from) memmove(it->to, it->from, it->size);
  else memset(it->to, it->value, it->size);
  return OK;
}

static int enqueue_transfer(stream *on, size_t room, transfer it) {
  return it.size > room ? E_PARAMETER : enqueue(on, (task){run_transfer, free, duplicate(&it, sizeof it)});
}

int aclrtMemcpyAsync(void *to, size_t room, const void *from, size_t size, int kind, stream *on) {
  return enqueue_transfer(on, room, (transfer){to, from, size});
}
/* The host's memory need not be pinned here, so the caller may free it as soon as this returns. */
int aclrtMemcpyAsyncWithCondition(void *to, size_t room, const void *from, size_t size, int kind, stream *on) {
  int error = aclrtMemcpyAsync(to, room, from, size, kind, on);
  return error || kind == DEVICE_TO_DEVICE ? error : wait_for(end_of(on), NO_TIMEOUT);
}
int aclrtMemsetAsync(void *to, size_t room, int32_t value, size_t size, stream *on) {
  return enqueue_transfer(on, room, (transfer){to, NULL, size, value});
}
