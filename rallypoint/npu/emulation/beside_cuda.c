/* A separate library, which is loaded before all others if torch is a CUDA build (2.13.0).
 *
 * libc10 keeps the names of the devices' allocator options, and ends the process when a name is added twice. torch's
 * CUDA libraries and torch_npu add one common name. So torch_npu gets a separate set here, and all other callers get
 * that of libc10. The only loss is that libc10 does not find the options of NPUs.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stddef.h>
#include <string.h>

#define NAME _ZN3c1016CachingAllocator26AcceleratorAllocatorConfig14getMutableKeysB5cxx11Ev
#define TEXT_OF(name) #name
#define TEXT(name) TEXT_OF(name)

/* An empty std::unordered_set<std::string> as libstdc++ lays it out. */
typedef struct {
  void **buckets;
  size_t bucket_count;
  void *first;
  size_t elements;
  float most_load;
  size_t next_resize;
  void *single_bucket;
} names;

names *NAME(void) {
  static names of_npu = {.buckets = &of_npu.single_bucket, .bucket_count = 1, .most_load = 1};
  Dl_info caller;
  if (dladdr(__builtin_return_address(0), &caller) && strstr(caller.dli_fname, "/libtorch_npu.so")) return &of_npu;
  names *(*of_libc10)(void) = dlsym(dlopen("libc10.so", RTLD_NOLOAD | RTLD_LAZY), TEXT(NAME));
  return of_libc10();
}
