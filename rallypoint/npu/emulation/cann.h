/* What the files of the emulation share.
 *
 * The emulation stands in for the CANN libraries that torch_npu calls. Device memory is host memory. Operators, copies
 * and collectives are queued on streams (queue.c), so the host runs ahead and learns of an error when it next asks.
 *
 * What is not emulated is refused: the devices of the process are lost (loss.c), and nothing that depends on one
 * succeeds any more.
 */
#ifndef RALLYPOINT_CANN_H
#define RALLYPOINT_CANN_H

#include <stddef.h>
#include <stdint.h>

/* Error codes as CANN's documentation of aclError lists them. */
enum {
  OK = 0,
  E_PARAMETER = 107000,
  E_DEVICE = 107001,
  E_CONTEXT = 107002,
  E_MEMORY = 207001,
  E_UNSUPPORTED = 207000,
  E_SYNCHRONIZE_TIMEOUT = 507046,
  E_TASK_TIMEOUT = 507048,
  E_LOST = 507899,
};

/* Element types, as aclDataType numbers them. */
enum {
  FLOAT32 = 0,
  FLOAT16 = 1,
  INT8 = 2,
  INT32 = 3,
  UINT8 = 4,
  INT16 = 6,
  UINT16 = 7,
  UINT32 = 8,
  INT64 = 9,
  UINT64 = 10,
  FLOAT64 = 11,
  BOOL = 12,
  COMPLEX64 = 16,
  COMPLEX128 = 17,
  BFLOAT16 = 27,
};

#define DIMS 16
#define MOST_DEVICES 64

typedef struct {
  int dims, type;
  int64_t size[DIMS], stride[DIMS], offset; /* in elements */
  char *data;
} tensor;

typedef struct {
  int type;
  double real;
  int64_t whole;
} scalar;

typedef struct {
  uint64_t count;
  int64_t value[];
} int_array;

typedef struct {
  uint64_t count;
  tensor *of[];
} tensor_list;

/* An operator with its operands, between aclnn...GetWorkspaceSize, which plans it, and aclnn..., which queues it. */
typedef struct executor {
  const char *name;
  int (*run)(const struct executor *);
  const tensor *out, *a, *b;
  const scalar *number, *alpha;
  int64_t constant;
  const int_array *numbers;
  const tensor_list *tensors;
} executor;

typedef struct stream stream;

/* Work for a stream. `run` returns an error code, and is skipped after a loss. `release` is called in any case. */
typedef struct {
  int (*run)(void *);
  void (*release)(void *);
  void *argument;
} task;

/* The moment at which a stream has completed so many tasks. */
typedef struct {
  stream *stream;
  uint64_t tasks;
} position;

#define NO_TIMEOUT (-1)

/* queue.c: NULL is the default stream. */
int start_thread(void *(*run)(void *), void *argument);
int create_stream(stream **made);
int stream_id(const stream *);
int enqueue(stream *, task);
position end_of(stream *);
int is_reached(position);
int wait_for(position, int32_t milliseconds);
int wait_for_device(int32_t milliseconds);

/* release.c */
int acquire_device(void);
void release_devices(void);

/* loss.c: `lose` returns its code. From then on `lost` returns E_TASK_TIMEOUT if that was the code, or else E_LOST. */
int lose(int code, const char *format, ...) __attribute__((format(printf, 2, 3)));
int lost(void);
int start_runtime(void);
#define refuse(what, ...) lose(E_LOST, what " is not emulated", ##__VA_ARGS__)

/* device.c: this thread's device by its index among the visible ones, and by its id; -1 if it has chosen none. */
int current_device(void);
int physical_device(void);
double now(void); /* monotonic seconds */

/* memory.c: without memory, the first two lose the devices and return NULL. The duplicate of NULL is NULL. */
void *allocate(size_t size);
void *duplicate(const void *block, size_t size);
int freed(void *block);

/* element.c */
size_t element_size(int type);
int is_number(int type);
int is_whole(int type);
double load_real(const void *from, int type);
int64_t load_whole(const void *from, int type);
void store_real(void *to, int type, double value);
void store_whole(void *to, int type, int64_t value);
double rounded(double value, int type);

/* tensor.c */
typedef void element_function(const executor *, char *out, const char *a, const char *b);
int plan(uint64_t *workspace, executor **made, executor planned);
int launch(executor *planned, stream *);
int each_element(const executor *, element_function *);

/* operators.c */
int copy(const executor *);
int fill(const executor *);

/* Both halves of an operator: its name, its own parameters in brackets, and the fields of its executor. */
#define LISTED(...) __VA_ARGS__
#define OPERATOR(Name, parameters, ...)                                                         \
  int aclnn##Name##GetWorkspaceSize(LISTED parameters, uint64_t *workspace, executor **made) { \
    return plan(workspace, made, (executor){"aclnn" #Name, __VA_ARGS__});                       \
  }                                                                                             \
  int aclnn##Name(void *workspace, uint64_t size, executor *planned, stream *on) { return launch(planned, on); }

#endif
