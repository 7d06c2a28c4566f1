/* Memory of host and devices, and copies. A copy is made by the thread that asks for it. */
#include "cann.h"

#include <stdlib.h>
#include <string.h>

#define HBM ((size_t)64 << 30)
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

int freed(void *block) {
  free(block);
  return OK;
}

int aclrtMallocHost(void **block, size_t size) { return posix_memalign(block, 64, size ? size : 1) ? E_MEMORY : OK; }
int aclrtMallocHostWithCfg(void **block, uint64_t size, void *configuration) { return aclrtMallocHost(block, size); }
int aclrtFreeHost(void *block) { return freed(block); }

int aclrtMemcpy(void *to, size_t room, const void *from, size_t size, int kind) {
  if (size > room) return E_PARAMETER;
  if (lost()) return E_LOST;
  memmove(to, from, size);
  return OK;
}
int aclrtMemcpyAsync(void *to, size_t room, const void *from, size_t size, int kind, void *stream) {
  return aclrtMemcpy(to, room, from, size, kind);
}
int aclrtMemcpyAsyncWithCondition(void *to, size_t room, const void *from, size_t size, int kind, void *stream) {
  return aclrtMemcpy(to, room, from, size, kind);
}
int aclrtMemset(void *to, size_t room, int32_t value, size_t size) {
  if (size > room) return E_PARAMETER;
  if (lost()) return E_LOST;
  memset(to, value, size);
  return OK;
}
int aclrtMemsetAsync(void *to, size_t room, int32_t value, size_t size, void *stream) {
  return aclrtMemset(to, room, value, size);
}
