/* What happens when something is asked for that is not emulated, or when a collective fails: the devices are lost.
 *
 * torch_npu may learn of an error late, or not at all: its operators run in a queue. So an error code is not enough. The
 * loss is logged to standard error, and from then on every copy, launch, synchronisation and collective of this process
 * fails: no value can reach Python that an operator should have computed and did not.
 */
#include "cann.h"

#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static _Atomic int loss;
static volatile pid_t runtime_owner;
static char reason[400] = "emulated CANN: no error";

int lose(int code, const char *format, ...) {
  char why[300];
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(why, sizeof why, format, arguments);
  va_end(arguments);
  pthread_mutex_lock(&lock);
  if (!loss) {
    snprintf(reason, sizeof reason, "emulated CANN: %s; the devices of process %d are void from here on", why,
             (int)getpid());
    fprintf(stderr, "%s\n", reason);
    loss = code == E_TASK_TIMEOUT ? code : E_LOST;
  }
  pthread_mutex_unlock(&lock);
  return code;
}

int lost(void) {
  if (!loss && runtime_owner && runtime_owner != getpid())
    lose(E_LOST, "this is a fork of process %d, which had already used CANN", (int)runtime_owner);
  return loss;
}

/* From the first call on, no fork of this process can use a device. */
int start_runtime(void) {
  if (!runtime_owner) runtime_owner = getpid();
  return runtime_owner == getpid() ? OK : lost();
}

/* The generated stubs call these. A stub refuses if it can return an error code, and otherwise aborts. */
int rallypoint_cann_refuse(const char *name) { return refuse("%s", name); }

void rallypoint_cann_abort(const char *name) {
  refuse("%s", name);
  abort();
}

const char *aclGetRecentErrMsg(void) { return reason; }
