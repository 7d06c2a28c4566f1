/* The queue of a stream. The host only adds tasks, and a thread of the stream runs them in order.
 *
 * A stream and its thread last as long as the process, so a position in a stream always stays valid.
 */
#include "cann.h"

#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <time.h>

#define QUEUE_TASKS 2048 /* A host that is this far ahead of a stream waits. */
#define LOSS_POLL_NS 50000000L
#define SECOND_NS 1000000000L

struct stream {
  int id, device;
  uint64_t enqueued, completed;
  task *tasks; /* a ring, which is allocated for the first task */
  pthread_cond_t has_work, has_advanced;
  stream *older;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static stream default_stream = {.has_work = PTHREAD_COND_INITIALIZER, .has_advanced = PTHREAD_COND_INITIALIZER};
static stream *_Atomic newest = &default_stream;

int start_thread(void *(*run)(void *), void *argument) {
  sigset_t all, before;
  pthread_t thread;
  sigfillset(&all); /* Signals are for the program's own threads. */
  pthread_sigmask(SIG_SETMASK, &all, &before);
  int error = pthread_create(&thread, NULL, run, argument);
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  if (error) return lose(E_MEMORY, "a thread cannot be started");
  pthread_detach(thread);
  return OK;
}

int create_stream(stream **made) {
  if (current_device() < 0) return E_CONTEXT;
  stream *it = calloc(1, sizeof *it);
  if (!it) return E_MEMORY;
  it->device = current_device();
  pthread_cond_init(&it->has_work, NULL);
  pthread_cond_init(&it->has_advanced, NULL);
  pthread_mutex_lock(&lock);
  it->older = newest;
  it->id = it->older->id + 1;
  *made = newest = it;
  pthread_mutex_unlock(&lock);
  return OK;
}

int stream_id(const stream *it) { return it ? it->id : 0; }

static void *serve(void *argument) {
  stream *it = argument;
  pthread_mutex_lock(&lock);
  for (;;) {
    while (it->completed == it->enqueued) pthread_cond_wait(&it->has_work, &lock);
    task next = it->tasks[it->completed % QUEUE_TASKS];
    pthread_mutex_unlock(&lock);
    int error = lost();
    if (error || (error = next.run(next.argument))) lose(error, "a task has failed with the code %d", error);
    next.release(next.argument);
    pthread_mutex_lock(&lock);
    __atomic_add_fetch(&it->completed, 1, __ATOMIC_SEQ_CST);
    pthread_cond_broadcast(&it->has_advanced);
  }
}

/* The caller holds the lock. The wait is short, because a stalled stream does not announce a loss. */
static void wait_briefly(stream *it) {
  struct timespec end;
  clock_gettime(CLOCK_REALTIME, &end);
  end.tv_sec += (end.tv_nsec + LOSS_POLL_NS) / SECOND_NS;
  end.tv_nsec = (end.tv_nsec + LOSS_POLL_NS) % SECOND_NS;
  pthread_cond_timedwait(&it->has_advanced, &lock, &end);
}

static int append(stream *it, task next) {
  pthread_mutex_lock(&lock);
  if (!it->tasks && (it->tasks = allocate(QUEUE_TASKS * sizeof next))) start_thread(serve, it);
  while (!lost() && it->enqueued - it->completed == QUEUE_TASKS) wait_briefly(it);
  int error = lost();
  if (!error) {
    it->tasks[it->enqueued % QUEUE_TASKS] = next;
    __atomic_add_fetch(&it->enqueued, 1, __ATOMIC_SEQ_CST);
    pthread_cond_signal(&it->has_work);
  }
  pthread_mutex_unlock(&lock);
  return error;
}

int enqueue(stream *it, task next) {
  int error = lost(); /* This comes first, because a fork may have inherited the lock from another thread. */
  if (!error) error = append(it ? it : &default_stream, next);
  if (error && next.argument) next.release(next.argument);
  return error;
}

position end_of(stream *it) {
  if (!it) it = &default_stream;
  return (position){it, __atomic_load_n(&it->enqueued, __ATOMIC_SEQ_CST)};
}

int is_reached(position at) { return !at.stream || __atomic_load_n(&at.stream->completed, __ATOMIC_SEQ_CST) >= at.tasks; }

int wait_for(position at, int32_t milliseconds) {
  if (lost()) return lost();
  double end = now() + milliseconds / 1e3;
  pthread_mutex_lock(&lock);
  while (!is_reached(at) && !lost() && (milliseconds <= 0 || now() < end)) wait_briefly(at.stream);
  pthread_mutex_unlock(&lock);
  return is_reached(at) || lost() ? lost() : E_SYNCHRONIZE_TIMEOUT;
}

int wait_for_device(int32_t milliseconds) {
  int error = OK;
  for (stream *it = newest; it && !error; it = it->older)
    if (it == &default_stream || it->device == current_device()) error = wait_for(end_of(it), milliseconds);
  return error;
}
