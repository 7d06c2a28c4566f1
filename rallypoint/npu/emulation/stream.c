/* CANN's functions for streams, events and host callbacks, on top of the queues of queue.c. */
#include "cann.h"

#include <stdlib.h>
#include <time.h>

typedef struct {
  position recorded;
  struct timespec at;
  _Atomic int references; /* its owner, and each queued task that records it */
} event;

typedef struct {
  void (*function)(void *);
  void *argument;
} callback;

int aclrtCreateStream(stream **made) { return create_stream(made); }
int aclrtCreateStreamWithConfig(stream **made, uint32_t priority, uint32_t flags) { return create_stream(made); }
int aclrtDestroyStream(stream *old) { return OK; }
int aclrtDestroyStreamForce(stream *old) { return OK; }
int aclrtSynchronizeStream(stream *one) { return wait_for(end_of(one), NO_TIMEOUT); }
int aclrtSynchronizeStreamWithTimeout(stream *one, int32_t milliseconds) { return wait_for(end_of(one), milliseconds); }
int aclrtStreamQuery(stream *one, int *is_busy) {
  *is_busy = !is_reached(end_of(one));
  return lost();
}
int aclrtStreamGetId(stream *one, int32_t *id) {
  *id = stream_id(one);
  return OK;
}

static int run_wait(void *awaited) { return wait_for(*(position *)awaited, NO_TIMEOUT); }
int aclrtStreamWaitEvent(stream *one, event *awaited) {
  return enqueue(one, (task){run_wait, free, duplicate(&awaited->recorded, sizeof(position))});
}
int aclrtSetStreamFailureMode(void *one, uint64_t mode) { return OK; }
int aclrtSetStreamAttribute(void *one, int attribute, void *value) { return OK; }
int aclrtSetStreamOverflowSwitch(void *one, uint32_t flag) { return OK; }
int aclrtGetStreamOverflowSwitch(void *one, uint32_t *flag) {
  *flag = 0;
  return OK;
}

static int make_event(event **made) {
  *made = duplicate(&(event){.references = 1}, sizeof(event));
  return *made ? OK : E_MEMORY;
}
static void release_event(void *one) {
  if (!--((event *)one)->references) free(one);
}
static int stamp_event(void *one) { return clock_gettime(CLOCK_MONOTONIC, &((event *)one)->at); }

int aclrtCreateEventWithFlag(event **made, uint32_t flags) { return make_event(made); }
int aclrtCreateEventExWithFlag(event **made, uint32_t flags) { return make_event(made); }
int aclrtDestroyEvent(event *old) {
  if (old) release_event(old);
  return OK;
}
int aclrtRecordEvent(event *one, stream *on) {
  one->references++;
  int error = enqueue(on, (task){stamp_event, release_event, one});
  one->recorded = end_of(on);
  return error;
}
int aclrtResetEvent(event *one, stream *on) { return OK; }
int aclrtQueryEventStatus(event *one, int *is_complete) {
  *is_complete = is_reached(one->recorded);
  return lost();
}
int aclrtQueryEventWaitStatus(event *one, int *is_awaited) {
  *is_awaited = !is_reached(one->recorded);
  return lost();
}
int aclrtSynchronizeEvent(event *one) { return wait_for(one->recorded, NO_TIMEOUT); }
int aclrtEventElapsedTime(float *milliseconds, void *from, void *to) {
  const event *start = from, *end = to;
  *milliseconds = (end->at.tv_sec - start->at.tv_sec) * 1e3f + (end->at.tv_nsec - start->at.tv_nsec) / 1e6f;
  return lost();
}
int aclrtEventGetTimestamp(void *one, uint64_t *microseconds) {
  const event *recorded = one;
  *microseconds = recorded->at.tv_sec * 1000000ull + recorded->at.tv_nsec / 1000;
  return lost();
}

int aclrtSubscribeReport(uint64_t thread, void *one) { return OK; }
int aclrtUnSubscribeReport(uint64_t thread, void *one) { return OK; }
/* The streams run their callbacks themselves, so the thread for callbacks has nothing to do. */
int aclrtProcessReport(int32_t milliseconds) {
  struct timespec wait = {0, 1000000L * (milliseconds < 0 || milliseconds > 100 ? 100 : milliseconds)};
  nanosleep(&wait, NULL);
  return OK;
}

static int run_callback(void *argument) {
  const callback *it = argument;
  it->function(it->argument);
  return OK;
}
int aclrtLaunchHostFunc(stream *on, void (*function)(void *), void *argument) {
  return enqueue(on, (task){run_callback, free, duplicate(&(callback){function, argument}, sizeof(callback))});
}
int aclrtLaunchCallback(void (*function)(void *), void *argument, int blocks, stream *on) {
  return aclrtLaunchHostFunc(on, function, argument);
}
