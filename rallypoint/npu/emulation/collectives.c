/* The collectives of the emulated HCCL: each rank writes its slot, waits for all, reads, and waits for all again. */
#include "hccl.h"

#include "cann.h"

#include <stdlib.h>
#include <string.h>

/* HcclDataType to aclDataType; 128-bit and 8-bit floating types are not emulated. */
static int element_type(int type) {
  static const int known[] = {INT8, INT16, INT32, FLOAT16, FLOAT32, INT64, UINT64, UINT8, UINT16, UINT32, FLOAT64, BFLOAT16};
  return type >= 0 && type < (int)(sizeof known / sizeof *known) ? known[type] : -1;
}

static size_t bytes_of(uint64_t count, int type) { return count * element_size(element_type(type)); }

static int is_known(const char *name, int type) {
  if (element_type(type) >= 0) return 1;
  refuse("%s on HCCL type %d", name, type);
  return 0;
}

static size_t smaller(size_t a, size_t b) { return a < b ? a : b; }

static int meet(communicator *it) { return barrier(it, collective_seconds()); }

static int all_ask_for(communicator *it, const request *wanted) {
  for (uint32_t rank = 0; rank < it->ranks; rank++)
    if (memcmp(&it->all->asked[rank], wanted, sizeof *wanted)) return 0;
  return 1;
}

/* Gives every rank all parts in rank order. `from` is NULL if no rank needs this rank's part. */
static int gather(communicator *it, request wanted, size_t size, const char *from, char *to) {
  int error = H_OK;
  size_t done = 0;
  it->all->asked[it->rank] = wanted;
  do {
    size_t part = smaller(size - done, SLOT);
    if (from) memcpy(it->all->slot[it->rank], from + done, part);
    if ((error = meet(it))) return error;
    if (!all_ask_for(it, &wanted)) return broken(it, H_PARAMETER, "the ranks ask for different collectives");
    for (uint32_t rank = 0; rank < it->ranks; rank++) memcpy(to + rank * size + done, it->all->slot[rank], part);
    if ((error = meet(it))) return error;
    done += part;
  } while (done < size);
  return H_OK;
}

/* The values of HcclReduceOp, and two ways to take shares without reducing them. */
enum { SUM = 0, PRODUCT = 1, MAXIMUM = 2, MINIMUM = 3, SIDE_BY_SIDE = 1000, OF_ROOT };

#define COMBINED(a, b, how) \
  ((how) == SUM ? (a) + (b) : (how) == PRODUCT ? (a) * (b) : ((how) == MAXIMUM) == ((a) > (b)) ? (a) : (b))

static void combine(char *result, const char *part, uint64_t count, int type, int how) {
  size_t size = element_size(type);
  for (uint64_t i = 0; i < count; i++, result += size, part += size) {
    if (type == UINT64) {
      uint64_t a = (uint64_t)load_whole(result, type), b = (uint64_t)load_whole(part, type);
      store_whole(result, type, (int64_t)COMBINED(a, b, how));
    } else if (is_whole(type)) {
      int64_t a = load_whole(result, type), b = load_whole(part, type);
      store_whole(result, type, COMBINED(a, b, how));
    } else {
      double a = load_real(result, type), b = load_real(part, type);
      store_real(result, type, COMBINED(a, b, how));
    }
  }
}

/* In every collective, each rank gets all parts and takes its shares. `to` is NULL if this rank takes nothing. */
static int collect(communicator *it, request wanted, const char *from, char *to) {
  size_t size = bytes_of(wanted.count, wanted.type), part = wanted.is_split ? size * it->ranks : size;
  char *parts = malloc(part * it->ranks + 1);
  if (!parts) return H_MEMORY;
  int error = gather(it, wanted, part, from, parts);
  uint32_t first = wanted.how == OF_ROOT ? wanted.root : 0;
  for (uint32_t rank = first; to && !error && rank < it->ranks; rank++) {
    const char *share = parts + rank * part + (wanted.is_split ? it->rank * size : 0);
    if (wanted.how == SIDE_BY_SIDE) memcpy(to + rank * size, share, size);
    else if (rank == first) memcpy(to, share, size);
    else if (wanted.how != OF_ROOT) combine(to, share, wanted.count, element_type(wanted.type), wanted.how);
  }
  free(parts);
  return error;
}

typedef int exchange(communicator *, request, const char *from, char *to);

typedef struct {
  exchange *run;
  communicator *group;
  request wanted;
  const char *from;
  char *to;
} collective;

static int run_collective(void *argument) {
  const collective *it = argument;
  return it->run(it->group, it->wanted, it->from, it->to);
}

static void release_collective(void *argument) {
  release_communicator(((collective *)argument)->group);
  free(argument);
}

static int submit(stream *on, exchange *run, communicator *it, request wanted, const char *from, char *to) {
  if (!is_known(wanted.name, wanted.type)) return H_PARAMETER;
  collective *queued = duplicate(&(collective){run, it, wanted, from, to}, sizeof *queued);
  if (!queued) return H_MEMORY;
  it->references++;
  return enqueue(on, (task){run_collective, release_collective, queued}) ? H_INTERNAL : H_OK;
}

int HcclAllReduce(void *from, void *to, uint64_t count, int type, int how, communicator *it, stream *on) {
  return submit(on, collect, it, (request){"HcclAllReduce", count, type, how}, from, to);
}

int HcclReduce(void *from, void *to, uint64_t count, int type, int how, uint32_t root, communicator *it, stream *on) {
  return submit(on, collect, it, (request){"HcclReduce", count, type, how, root}, from, it->rank == root ? to : NULL);
}

int HcclReduceScatter(void *from, void *to, uint64_t count, int type, int how, communicator *it, stream *on) {
  return submit(on, collect, it, (request){"HcclReduceScatter", count, type, how, .is_split = 1}, from, to);
}

int HcclAllGather(void *from, void *to, uint64_t count, int type, communicator *it, stream *on) {
  return submit(on, collect, it, (request){"HcclAllGather", count, type, SIDE_BY_SIDE}, from, to);
}

int HcclBroadcast(void *data, uint64_t count, int type, uint32_t root, communicator *it, stream *on) {
  return submit(on, collect, it, (request){"HcclBroadcast", count, type, OF_ROOT, root}, data, data);
}

int HcclScatter(void *from, void *to, uint64_t count, int type, uint32_t root, communicator *it, stream *on) {
  request wanted = {"HcclScatter", count, type, OF_ROOT, root, .is_split = 1};
  return submit(on, collect, it, wanted, it->rank == root ? from : NULL, to);
}

int HcclAlltoAll(void *from, uint64_t count, int type, void *to, uint64_t other_count, int other_type, communicator *it,
                 stream *on) {
  return submit(on, collect, it, (request){"HcclAlltoAll", count, type, SIDE_BY_SIDE, .is_split = 1}, from, to);
}

/* torch_npu asks for these by name. If they were missing, it would fail in its queue, and a copy could overtake that. */
int HcclAlltoAllV(void) { return refuse("%s", __func__); }
int HcclBatchSendRecv(void) { return refuse("%s", __func__); }

/* Sends and receives one message at a time, each after the last one has been taken. `root` names the peer. */
static int send_letters(communicator *it, request wanted, const char *from, char *to) {
  letter *post = &it->all->letters[it->rank][wanted.root];
  size_t size = bytes_of(wanted.count, wanted.type);
  for (size_t done = 0; done < size; done += LETTER) {
    int error = await(it, &post->is_full, 0, 1, collective_seconds());
    if (error) return error;
    memcpy(post->data, from + done, smaller(size - done, LETTER));
    __atomic_store_n(&post->is_full, 1, __ATOMIC_SEQ_CST);
  }
  return H_OK;
}

static int receive_letters(communicator *it, request wanted, const char *from, char *to) {
  letter *post = &it->all->letters[wanted.root][it->rank];
  size_t size = bytes_of(wanted.count, wanted.type);
  for (size_t done = 0; done < size; done += LETTER) {
    int error = await(it, &post->is_full, 1, 1, collective_seconds());
    if (error) return error;
    memcpy(to + done, post->data, smaller(size - done, LETTER));
    __atomic_store_n(&post->is_full, 0, __ATOMIC_SEQ_CST);
  }
  return H_OK;
}

int HcclSend(void *data, uint64_t count, int type, uint32_t to, communicator *it, stream *on) {
  return submit(on, send_letters, it, (request){"HcclSend", count, type, .root = to}, data, NULL);
}

int HcclRecv(void *data, uint64_t count, int type, uint32_t from, communicator *it, stream *on) {
  return submit(on, receive_letters, it, (request){"HcclRecv", count, type, .root = from}, NULL, data);
}
