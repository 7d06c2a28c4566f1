/* What HCCL needs of the network: a host interface, a host port for the root, and a port on each rank's device.
 *
 * No data goes through these ports. They are only reserved, so that processes conflict where real ones would.
 * rallypoint/npu/README.md names the source of each rule.
 */
#define _GNU_SOURCE
#include "cann.h"
#include "hccl.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <ifaddrs.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#define HOST_BASE_PORT 60000
#define DEVICE_PORT 16666
#define FIRST_AUTOMATIC_PORT 32768
#define LAST_PORT 65535

/* A pattern is a list of prefixes. A leading "^" negates it, and a leading "=" asks for whole names. */
static int matches(const char *pattern, const char *name) {
  int is_negated = *pattern == '^';
  pattern += is_negated;
  int is_exact = *pattern == '=';
  pattern += is_exact;
  while (*pattern) {
    size_t length = strcspn(pattern, ",");
    if (length && !strncmp(pattern, name, length) && (!is_exact || !name[length])) return !is_negated;
    pattern += length + (pattern[length] == ',');
  }
  return is_negated;
}

static int is_wanted(const struct ifaddrs *interface, const char *address, const char *pattern) {
  const struct sockaddr *own = interface->ifa_addr;
  if (!own || (own->sa_family != AF_INET && own->sa_family != AF_INET6)) return 0;
  if (!address) return !pattern || matches(pattern, interface->ifa_name);
  char text[INET6_ADDRSTRLEN];
  const void *bytes = &((const struct sockaddr_in6 *)own)->sin6_addr;
  if (own->sa_family == AF_INET) bytes = &((const struct sockaddr_in *)own)->sin_addr;
  return inet_ntop(own->sa_family, bytes, text, sizeof text) && !strcmp(text, address);
}

int find_interface(void) {
  const char *address = getenv("HCCL_IF_IP"), *pattern = getenv("HCCL_SOCKET_IFNAME");
  struct ifaddrs *interfaces = NULL;
  int is_found = 0;
  getifaddrs(&interfaces);
  for (const struct ifaddrs *next = interfaces; next; next = next->ifa_next) is_found |= is_wanted(next, address, pattern);
  freeifaddrs(interfaces);
  if (is_found) return H_OK;
  if (address) return lose(H_NOT_FOUND, "no network interface has the address HCCL_IF_IP=%s", address);
  return lose(H_NOT_FOUND, "no network interface fits HCCL_SOCKET_IFNAME=%s", pattern ? pattern : "");
}

/* Calls `reserve` for the ports that the variable lists, or for the default port without it, until one is free. */
static int reserve_any(const char *variable, int default_port, int (*reserve)(int file, int port), int file) {
  const char *list = getenv(variable);
  if (!list) {
    if (reserve(file, default_port)) return H_OK;
    return lose(H_UNAVAILABLE, "port %d is in use by another process, and %s is not set", default_port, variable);
  }
  char automatic[16];
  snprintf(automatic, sizeof automatic, "%d-%d", FIRST_AUTOMATIC_PORT, LAST_PORT);
  for (char *next = strcmp(list, "auto") ? (char *)list : automatic;; next++) {
    long first = strtol(next, &next, 10), last = first;
    if (*next == '-') last = strtol(next + 1, &next, 10);
    if (first < 1 || last < first || last > LAST_PORT || (*next && *next != ','))
      return lose(H_PARAMETER, "%s=%s is no list of ports", variable, list);
    for (long port = first; port <= last; port++)
      if (reserve(file, port)) return H_OK;
    if (!*next) return lose(H_UNAVAILABLE, "every port of %s=%s is in use by another process", variable, list);
  }
}

/* An abstract socket name belongs to a network namespace, like a port. */
static int bind_name(int file, int port) {
  struct sockaddr_un name = {.sun_family = AF_UNIX};
  snprintf(name.sun_path + 1, sizeof name.sun_path - 1, "rallypoint-hccl-port-%d", port);
  return bind(file, (struct sockaddr *)&name, sizeof name) == 0;
}

int reserve_host_port(int *reservation) {
  const char *base = getenv("HCCL_IF_BASE_PORT");
  int default_port = (base ? atoi(base) : HOST_BASE_PORT) + physical_device();
  *reservation = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  int error = reserve_any("HCCL_HOST_SOCKET_PORT_RANGE", default_port, bind_name, *reservation);
  if (error) close(*reservation);
  return error;
}

/* A device is the same in every network namespace, so its ports are the bytes of a file. */
static int lock_byte(int file, int port) {
  struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = port, .l_len = 1};
  return fcntl(file, F_OFD_SETLK, &lock) == 0;
}

int open_device_file(const char *name, int device, int *file) {
  const char *folder = getenv("RALLYPOINT_NPU_LOCKS");
  if (!folder) return lose(H_PARAMETER, "RALLYPOINT_NPU_LOCKS names no folder for the %s of the devices", name);
  char path[PATH_MAX];
  snprintf(path, sizeof path, "%s/%s-%d", folder, name, device);
  mkdir(folder, 0777);
  *file = open(path, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0666);
  return *file < 0 ? lose(H_INTERNAL, "%s cannot be opened", path) : H_OK;
}

static int lock_device_port(int device) {
  int file, error = open_device_file("ports", device, &file);
  if (error) return error;
  error = reserve_any("HCCL_NPU_SOCKET_PORT_RANGE", DEVICE_PORT, lock_byte, file);
  if (error) close(file);
  return error;
}

/* All communicators of a process share its port on a device, and it keeps that port until it ends. */
int reserve_device_port(void) {
  static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
  static int has_port[MOST_DEVICES];
  int device = physical_device();
  pthread_mutex_lock(&lock);
  int error = has_port[device] ? H_OK : lock_device_port(device);
  has_port[device] = !error;
  pthread_mutex_unlock(&lock);
  return error;
}
