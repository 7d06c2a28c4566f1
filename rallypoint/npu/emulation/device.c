/* Initialization, devices, contexts, and the versions that the emulation reports.
 *
 * RALLYPOINT_EMULATED_NPUS: the number of devices; without it there is none.
 * RALLYPOINT_EMULATED_START: the seconds that a process needs to open a device.
 * ASCEND_RT_VISIBLE_DEVICES: the devices that a process sees, as with CANN.
 * ASCEND_COREDUMP_SIGNAL: with "none", SIGTERM is not caught, as with CANN.
 */
#include "cann.h"

#include <ctype.h>
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define CANN_VERSION "8.5.0" /* new enough for every function that the supported versions of torch_npu ask for */
#define DRIVER_VERSION "25.0.0"
#define START_SECONDS 5.0

typedef struct {
  int device, id, has_started;
} context;

static context contexts[MOST_DEVICES];
static int in_use[MOST_DEVICES];
static __thread context *current;

/* The list is read up to the first thing that is no id of a device. One that does not ascend shows no device. */
static int visible_devices(int *ids) {
  const char *wanted = getenv("RALLYPOINT_EMULATED_NPUS");
  char *list = getenv("ASCEND_RT_VISIBLE_DEVICES");
  int installed = wanted ? atoi(wanted) : 0, count = 0;
  if (installed > MOST_DEVICES) installed = MOST_DEVICES;
  if (!list) {
    for (; count < installed; count++) ids[count] = count;
    return count;
  }
  while (isdigit((unsigned char)*list)) {
    long id = strtol(list, &list, 10);
    if (id >= installed) break;
    if (count && id <= ids[count - 1]) return 0;
    ids[count++] = id;
    if (*list == ',') list++;
  }
  return count;
}

static int device_count(void) {
  int ids[MOST_DEVICES];
  return visible_devices(ids);
}

int current_device(void) { return current ? current->device : -1; }
int physical_device(void) { return current ? current->id : -1; }

static int exists(int32_t device) { return device >= 0 && device < device_count(); }

double now(void) {
  struct timespec at;
  clock_gettime(CLOCK_MONOTONIC, &at);
  return at.tv_sec + at.tv_nsec * 1e-9;
}

static void wait_for_start(void) {
  const char *text = getenv("RALLYPOINT_EMULATED_START");
  double seconds = text ? atof(text) : START_SECONDS;
  if (!(seconds > 0)) return;
  struct timespec left = {(time_t)seconds, (long)((seconds - (time_t)seconds) * 1e9)};
  while (nanosleep(&left, &left) && errno == EINTR) continue;
}

static struct sigaction earlier_action;

/* CANN dumps the stack at this point. Then the signal does what it would have done without CANN. */
static void pass_signal_on(int number) {
  sigaction(number, &earlier_action, NULL);
  raise(number);
}

static void catch_sigterm(void) {
  static int is_done;
  const char *choice = getenv("ASCEND_COREDUMP_SIGNAL");
  if (is_done++ || (choice && !strcmp(choice, "none"))) return;
  sigaction(SIGTERM, &(struct sigaction){.sa_handler = pass_signal_on}, &earlier_action);
}

int aclInit(const char *configuration) {
  catch_sigterm();
  fprintf(stderr, "CANN: emulated (%d devices)\n", device_count());
  return start_runtime();
}
int aclFinalize(void) {
  release_devices();
  return OK;
}
void aclAppLog(void) {}
const char *aclrtGetSocName(void) { return "Ascend910B1"; }

int aclrtGetDeviceCount(uint32_t *count) {
  *count = (uint32_t)device_count();
  return start_runtime();
}

int aclrtSetDevice(int32_t device) {
  int ids[MOST_DEVICES];
  if (start_runtime()) return E_LOST;
  if (device < 0 || device >= visible_devices(ids)) return E_DEVICE;
  if (!contexts[device].has_started) wait_for_start();
  contexts[device] = (context){.device = device, .id = ids[device], .has_started = 1};
  in_use[device] = 1;
  current = &contexts[device];
  return OK;
}

int aclrtGetDevice(int32_t *device) {
  if (!current) return E_CONTEXT;
  *device = current->device;
  return OK;
}

int aclrtResetDevice(int32_t device) {
  if (!exists(device)) return E_DEVICE;
  in_use[device] = 0;
  if (current == &contexts[device]) current = NULL;
  return OK;
}

int aclrtGetCurrentContext(void **found) {
  if (!current) return E_CONTEXT;
  *found = current;
  return OK;
}
int aclrtSetCurrentContext(void *wanted) {
  if (!wanted) return E_PARAMETER;
  current = wanted;
  return OK;
}
int aclrtGetPrimaryCtxState(int32_t device, uint32_t *flags, int32_t *active) {
  if (!exists(device)) return E_DEVICE;
  if (flags) *flags = 0;
  if (active) *active = in_use[device];
  return OK;
}

int aclrtSynchronizeDevice(void) { return wait_for_device(NO_TIMEOUT); }
int aclrtSynchronizeDeviceWithTimeout(int32_t milliseconds) { return wait_for_device(milliseconds); }
int aclrtPeekAtLastError(int level) { return lost(); }
int aclrtGetLastError(int level) { return lost(); }

int aclrtDeviceCanAccessPeer(int32_t *can, int32_t device, int32_t peer) {
  *can = device != peer;
  return OK;
}
int aclrtDeviceEnablePeerAccess(int32_t peer, uint32_t flags) { return OK; }

/* Numbers of cores and the size of the second-level cache, of an Ascend 910B1. */
int aclGetDeviceCapability(uint32_t device, int what, int64_t *value) {
  static const int64_t known[] = {24, 48, 192 << 20};
  if (what < 0 || what > 2) return E_UNSUPPORTED;
  *value = known[what];
  return OK;
}
int aclrtGetDeviceInfo(uint32_t device, int what, int64_t *value) {
  if (what != 101 && what != 102 && what != 201) return E_UNSUPPORTED;
  *value = what == 201 ? 48 : 24;
  return OK;
}

/* These settings are accepted, because they change no emulated result. */
int aclrtSetDeviceSatMode(int mode) { return OK; }
int aclrtSetOpExecuteTimeOut(uint32_t seconds) { return OK; }
int aclrtSetOpExecuteTimeOutV2(uint64_t wanted, uint64_t *actual) {
  *actual = wanted;
  return OK;
}
int aclrtSetOpWaitTimeout(uint32_t seconds) { return OK; }
static int64_t settings[16];
int aclrtSetSysParamOpt(int which, int64_t value) {
  if (which < 0 || which > 15) return E_PARAMETER;
  settings[which] = value;
  return OK;
}
int aclrtGetSysParamOpt(int which, int64_t *value) {
  if (which < 0 || which > 15) return E_PARAMETER;
  *value = settings[which];
  return OK;
}
int aclrtCtxSetSysParamOpt(int which, int64_t value) { return aclrtSetSysParamOpt(which, value); }
int aclSetCompileopt(int which, const char *value) { return OK; }
size_t aclGetCompileoptSize(int which) { return sizeof "disable"; }
int aclGetCompileopt(int which, char *value, size_t size) {
  if (size < sizeof "disable") return E_PARAMETER;
  memcpy(value, "disable", sizeof "disable");
  return OK;
}
int aclmdlInitDump(void) { return OK; }
int aclmdlSetDump(const char *configuration) { return OK; }
int aclmdlFinalizeDump(void) { return OK; }

typedef struct {
  char version[128], major[64], minor[64], release[64], patch[64], reserved[128];
} package_version;

int aclsysGetCANNVersion(int package, package_version *found) {
  const int driver = 7;
  memset(found, 0, sizeof *found);
  snprintf(found->version, sizeof found->version, "%s", package == driver ? DRIVER_VERSION : CANN_VERSION);
  sscanf(found->version, "%63[^.].%63[^.].%63s", found->major, found->minor, found->release);
  return OK;
}
int aclsysGetVersionStr(char *package, char *version) {
  strcpy(version, CANN_VERSION);
  return OK;
}
