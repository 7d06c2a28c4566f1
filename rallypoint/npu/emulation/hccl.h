/* What the files of the emulated HCCL share: a communicator, how its ranks wait for each other, and its network. */
#ifndef RALLYPOINT_HCCL_H
#define RALLYPOINT_HCCL_H

#include <stddef.h>
#include <stdint.h>

/* Codes as CANN's documentation of HcclResult lists them. */
enum {
  H_OK = 0,
  H_PARAMETER = 1,
  H_MEMORY = 3,
  H_INTERNAL = 4,
  H_NOT_FOUND = 6,
  H_UNAVAILABLE = 7,
  H_TIMEOUT = 9,
  H_REMOTE = 21,
};

#define MOST_RANKS 64
#define NAME_BYTES 128
#define SLOT ((size_t)1 << 18)
#define LETTER ((size_t)1 << 14)

/* A message from one rank to another on its way. */
typedef struct {
  uint32_t is_full, unused;
  char data[LETTER];
} letter;

/* A rank's request in a collective, which must be the same on all ranks. `how` says how a rank combines its shares.
   With `is_split`, a rank sends a different share to each rank. `count` is the number of elements in a share. */
typedef struct {
  char name[24];
  uint64_t count;
  uint32_t type, how, root, is_split;
} request;

/* The memory that all ranks see; it begins as zeros. */
typedef struct {
  uint32_t arrived, generation, is_broken;
  uint32_t has_joined[MOST_RANKS];
  int32_t device[MOST_RANKS];
  request asked[MOST_RANKS];
  char slot[MOST_RANKS][SLOT];
  letter letters[MOST_RANKS][MOST_RANKS];
} shared;

typedef struct communicator {
  struct communicator *next_named;
  shared *all;
  int file;
  uint32_t rank, ranks;
  char name[NAME_BYTES];
  int has_formed;
  _Atomic int error;      /* what this rank has noticed, for torch_npu's watchdog */
  _Atomic int references; /* its owner, and each queued collective */
} communicator;

void release_communicator(communicator *);
int await(communicator *, const uint32_t *word, uint32_t value, int is_equal, double seconds);
int barrier(communicator *, double seconds);
int broken(communicator *, int code, const char *why);
double collective_seconds(void);

/* network.c: each returns an error code. Closing the reservation frees the host port. */
int find_interface(void);
int reserve_host_port(int *reservation);
int reserve_device_port(void);
int open_device_file(const char *name, int device, int *file);

#endif
