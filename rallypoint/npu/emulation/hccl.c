/* Communicators of the emulated HCCL: ranks are processes of one machine that share memory.
 *
 * HCCL_CONNECT_TIMEOUT, HCCL_EXEC_TIMEOUT: seconds for a communicator to form and for a collective, as with CANN.
 *
 * The memory is a file without a name that belongs to the rank that made the root info; the others reach it through
 * that process. So nothing is left behind, however a rank ends. Each rank holds a lock on its byte of the file, which
 * the kernel lifts when the rank ends: the others time out at once, where real ones may wait for the whole limit.
 */
#define _GNU_SOURCE
#include "hccl.h"

#include "cann.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* Microseconds between two polls, at first and after so many polls. */
#define SHORT_PAUSE 100
#define LONG_PAUSE 2000
#define SHORT_PAUSES 100
#define DEATH_LOOK 20 /* polls between two checks for dead ranks */

typedef struct {
  int32_t maker, file, port; /* a process, and two of its file descriptors */
  char path[4096];
} __attribute__((packed)) root_info; /* It has the size of HcclRootInfo. */

/* The value 0 asks for no limit, but every wait of the emulation has one. */
static double seconds_of(const char *variable, double fallback) {
  const char *text = getenv(variable);
  double seconds = text ? atof(text) : 0;
  return seconds > 0 ? seconds : fallback;
}
static double connection_seconds(void) { return seconds_of("HCCL_CONNECT_TIMEOUT", 120); }
double collective_seconds(void) { return seconds_of("HCCL_EXEC_TIMEOUT", 1836); }

static int lock_of(communicator *it, uint32_t rank, int command, short kind) {
  struct flock lock = {.l_type = kind, .l_whence = SEEK_SET, .l_start = rank, .l_len = 1};
  if (fcntl(it->file, command, &lock)) return -1;
  return lock.l_type;
}

static int has_lost_a_rank(communicator *it) {
  for (uint32_t rank = 0; rank < it->ranks; rank++)
    if (rank != it->rank && it->all->has_joined[rank] && lock_of(it, rank, F_OFD_GETLK, F_WRLCK) == F_UNLCK) return 1;
  return 0;
}

int broken(communicator *it, int code, const char *why) {
  __atomic_store_n(&it->all->is_broken, 1, __ATOMIC_SEQ_CST);
  return it->error = lose(code, "rank %u of %u: %s", it->rank, it->ranks, why);
}

/* A device that has waited in vain knows only that its task has timed out, and it tells no other rank. */
static int give_up(communicator *it, int code, const char *why) {
  if (!it->has_formed) return broken(it, code, why);
  lose(E_TASK_TIMEOUT, "EI0002: the wait of rank %u of %u times out", it->rank, it->ranks);
  return it->error = code;
}

static int is_there(const uint32_t *word, uint32_t value, int is_equal) {
  return (__atomic_load_n(word, __ATOMIC_SEQ_CST) == value) == is_equal;
}

/* Waits until the word has, or no longer has, the value. A broken communicator stays broken for all its ranks. */
int await(communicator *it, const uint32_t *word, uint32_t value, int is_equal, double seconds) {
  double end = now() + seconds;
  for (long pauses = 0; !is_there(word, value, is_equal); pauses++) {
    if (lost()) return broken(it, H_INTERNAL, "its devices are void");
    if (__atomic_load_n(&it->all->is_broken, __ATOMIC_SEQ_CST)) return give_up(it, H_REMOTE, "another rank has failed");
    if (pauses % DEATH_LOOK == DEATH_LOOK - 1) {
      int lost = has_lost_a_rank(it);
      if (is_there(word, value, is_equal)) break; /* it had done its part before it ended */
      if (lost) return give_up(it, H_REMOTE, "another rank has ended");
      if (now() > end) return give_up(it, H_TIMEOUT, "timeout");
    }
    usleep(pauses < SHORT_PAUSES ? SHORT_PAUSE : LONG_PAUSE);
  }
  return H_OK;
}

int barrier(communicator *it, double seconds) {
  shared *all = it->all;
  if (lost()) return broken(it, H_INTERNAL, "its devices are void");
  uint32_t generation = __atomic_load_n(&all->generation, __ATOMIC_SEQ_CST);
  if (__atomic_add_fetch(&all->arrived, 1, __ATOMIC_SEQ_CST) < it->ranks)
    return await(it, &all->generation, generation, 0, seconds);
  __atomic_store_n(&all->arrived, 0, __ATOMIC_SEQ_CST);
  __atomic_add_fetch(&all->generation, 1, __ATOMIC_SEQ_CST);
  return H_OK;
}

static int prepare_device(void) {
  if (lost()) return H_INTERNAL;
  if (physical_device() < 0) return lose(H_PARAMETER, "HCCL is called by a thread that has chosen no device");
  int error = find_interface();
  return error ? error : acquire_device();
}

int HcclGetRootInfo(root_info *made) {
  int port, error = prepare_device();
  if (error || (error = reserve_host_port(&port))) return error;
  int file = memfd_create("rallypoint-hccl", MFD_CLOEXEC);
  if (file < 0 || ftruncate(file, sizeof(shared))) {
    close(port);
    return H_MEMORY;
  }
  memset(made, 0, sizeof *made);
  snprintf(made->path, sizeof made->path, "/proc/%d/fd/%d", (int)getpid(), file);
  made->maker = getpid();
  made->file = file;
  made->port = port;
  return H_OK;
}

/* The maker's own file and its host port are no longer needed once all ranks have joined. */
static void close_makers_files(const root_info *root) {
  if (root->maker != getpid()) return;
  close(root->file);
  close(root->port);
}

void release_communicator(communicator *it) {
  if (--it->references) return;
  if (it->all) munmap(it->all, sizeof *it->all);
  if (it->file >= 0) close(it->file);
  free(it);
}

static int check_devices_differ(communicator *it) {
  const int32_t *device = it->all->device;
  for (uint32_t rank = 0; rank < it->ranks; rank++)
    for (uint32_t other = rank + 1; other < it->ranks; other++)
      if (device[rank] == device[other])
        return lose(H_PARAMETER, "ranks %u and %u of one group are both on device %d", rank, other, device[rank]);
  return H_OK;
}

static int join(communicator *it, const char *path) {
  it->file = open(path, O_RDWR | O_CLOEXEC);
  if (it->file < 0)
    return lose(H_REMOTE, "rank %u of %u: the rank that made %s cannot be reached: %s", it->rank, it->ranks, path,
                strerror(errno));
  void *memory = mmap(NULL, sizeof *it->all, PROT_READ | PROT_WRITE, MAP_SHARED, it->file, 0);
  if (memory == MAP_FAILED) return H_MEMORY;
  it->all = memory;
  if (lock_of(it, it->rank, F_OFD_SETLK, F_WRLCK) < 0) return broken(it, H_PARAMETER, "this rank is taken");
  it->all->device[it->rank] = physical_device();
  __atomic_store_n(&it->all->has_joined[it->rank], 1, __ATOMIC_SEQ_CST);
  int error = barrier(it, connection_seconds());
  if (error || (error = check_devices_differ(it))) return error;
  if (it->ranks > 1 && (error = reserve_device_port())) return broken(it, error, "it has no port on its device");
  it->has_formed = 1;
  return H_OK;
}

int HcclCommInitRootInfo(uint32_t ranks, const root_info *root, uint32_t rank, void **made) {
  if (!ranks || ranks > MOST_RANKS || rank >= ranks) return H_PARAMETER;
  int error = prepare_device();
  if (error) return error;
  communicator *it = calloc(1, sizeof *it);
  if (!it) return H_MEMORY;
  *it = (communicator){.file = -1, .rank = rank, .ranks = ranks, .references = 1};
  snprintf(it->name, sizeof it->name, "emulated%.50s", root->path);
  error = join(it, root->path);
  close_makers_files(root);
  if (error) release_communicator(it);
  else *made = it;
  return error;
}

/* The beginning of HcclCommConfig. torch_npu fills in the name only if HCCL says that it knows three fields. */
typedef struct {
  char header[24];
  uint32_t buffer_size, is_deterministic;
  char name[NAME_BYTES];
} configuration;
uint32_t HcclGetCommConfigCapability(void) { return 3; }

static communicator *named;
static pthread_mutex_t names_lock = PTHREAD_MUTEX_INITIALIZER;

static int is_name_taken(const char *name) {
  pthread_mutex_lock(&names_lock);
  communicator *it = named;
  while (it && strcmp(it->name, name)) it = it->next_named;
  pthread_mutex_unlock(&names_lock);
  return it != NULL;
}

int HcclCommInitRootInfoConfig(uint32_t ranks, const root_info *root, uint32_t rank, const configuration *wanted,
                               void **made) {
  if (is_name_taken(wanted->name)) return lose(H_PARAMETER, "the name %s is taken by a communicator", wanted->name);
  int error = HcclCommInitRootInfo(ranks, root, rank, made);
  if (error || !wanted->name[0]) return error;
  communicator *it = *made;
  memcpy(it->name, wanted->name, NAME_BYTES - 1);
  pthread_mutex_lock(&names_lock);
  it->next_named = named;
  named = it;
  pthread_mutex_unlock(&names_lock);
  return H_OK;
}

int HcclCommDestroy(communicator *old) {
  if (!old) return H_OK;
  pthread_mutex_lock(&names_lock);
  communicator **link = &named;
  while (*link && *link != old) link = &(*link)->next_named;
  if (*link) *link = old->next_named;
  pthread_mutex_unlock(&names_lock);
  release_communicator(old);
  return H_OK;
}

int HcclGetCommAsyncError(communicator *it, int *error) {
  *error = it->error;
  return H_OK;
}
int HcclGetCommName(communicator *it, char *name) {
  strcpy(name, it->name);
  return H_OK;
}
int HcclSetConfig(void) { return H_OK; }
