/* After a process that has used HCCL is killed, its device refuses new communicators for a while (EJ0001).
 *
 * RALLYPOINT_NPU_RELEASE: the seconds for which it does so.
 *
 * A killed process cannot note the time. So each process locks an entry in a file of its device, and keeps writing into
 * it until when the device would be busy if the process were killed now. aclFinalize clears the entry.
 * The file is mapped into memory, because the agent would take calls of write() for a sign that the worker is busy.
 */
#include "cann.h"
#include "hccl.h"

#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define RELEASE_SECONDS 10.0
#define RENEWAL_MICROSECONDS 100000
#define MAX_ENTRIES 1024

typedef struct {
  int is_held, file;
  _Atomic double *busy_until;
  double release_seconds;
} entry;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static entry entries[MOST_DEVICES];

/* The file may outlast a reboot, and with it the monotonic clock. */
static double wall_time(void) {
  struct timespec at;
  clock_gettime(CLOCK_REALTIME, &at);
  return at.tv_sec + at.tv_nsec * 1e-9;
}

static void *keep_renewing(void *argument) {
  entry *it = argument;
  for (int is_held = 1; is_held; usleep(RENEWAL_MICROSECONDS)) {
    pthread_mutex_lock(&lock);
    if ((is_held = it->is_held)) *it->busy_until = wall_time() + it->release_seconds;
    pthread_mutex_unlock(&lock);
  }
  return NULL;
}

/* Returns the type of the lock, or -1. A fork does not inherit this kind of lock. */
static int lock_entry(int file, off_t offset, int command) {
  struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = offset, .l_len = 1};
  return fcntl(file, command, &range) ? -1 : range.l_type;
}

static int is_busy(int file, _Atomic double *times) {
  for (int i = 0; i < MAX_ENTRIES; i++)
    if (times[i] > wall_time() && lock_entry(file, i, F_GETLK) == F_UNLCK) return 1;
  return 0;
}

static int hold_entry(int device, int file, double seconds) {
  size_t size = MAX_ENTRIES * sizeof(double);
  _Atomic double *times = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (times == MAP_FAILED || ftruncate(file, size)) return lose(H_MEMORY, "the file of device %d cannot be mapped", device);
  if (is_busy(file, times))
    return lose(H_INTERNAL, "EJ0001: HCCP cannot start on device %d so soon after a killed process", device);
  for (int i = 0; i < MAX_ENTRIES; i++) {
    if (lock_entry(file, i, F_SETLK) < 0) continue;
    entries[device] = (entry){1, file, &times[i], seconds};
    times[i] = wall_time() + seconds;
    return start_thread(keep_renewing, &entries[device]) ? H_MEMORY : H_OK;
  }
  return lose(H_UNAVAILABLE, "device %d has too many processes", device);
}

int acquire_device(void) {
  const char *text = getenv("RALLYPOINT_NPU_RELEASE");
  double seconds = text && *text ? atof(text) : RELEASE_SECONDS;
  int device = physical_device(), error = H_OK, file;
  pthread_mutex_lock(&lock);
  if (seconds > 0 && !entries[device].is_held && !(error = open_device_file("processes", device, &file))) {
    error = hold_entry(device, file, seconds);
    if (!entries[device].is_held) close(file);
  }
  pthread_mutex_unlock(&lock);
  return error;
}

void release_devices(void) {
  if (start_runtime()) return; /* In a fork, the entries are those of its parent. */
  pthread_mutex_lock(&lock);
  for (entry *it = entries; it < entries + MOST_DEVICES; it++) {
    if (!it->is_held) continue;
    *it->busy_until = 0;
    close(it->file);
    it->is_held = 0;
  }
  pthread_mutex_unlock(&lock);
}
