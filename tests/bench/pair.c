/* Workloads for two nodes that share a filesystem. Each checks its result.
 *
 *     pair NODE ADDRESS DIRECTORY STAT_FILE [WORKLOAD...]
 *
 * Node 0 listens on ADDRESS and creates DIRECTORY; node 1 connects. STAT_FILE is the disk's /sys/block/NAME/stat.
 * Each measurement prints a line: name, operations, seconds, flushes, and wrong results.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dirent.h>
#include <err.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 7700, BLOCK = 4096, MIB = 1 << 20, SECONDS = 2, FILES = 250 };

static int node, peer;
static const char *stat_file;
static long wrong, flushes;
static double seconds;
static _Alignas(BLOCK) char buffer[MIB];

#define CHECK(call) check(call, #call)
static long check(long result, const char *call) {
    if (result < 0) err(1, "%s", call);
    return result;
}

static void signal_peer(void) { CHECK(write(peer, "", 1)); }

static void await_peer(void) {
    char byte;
    if (CHECK(read(peer, &byte, 1)) == 0) errx(1, "the other node has exited");
}

static void barrier(void) {
    signal_peer();
    await_peer();
}

static void connect_nodes(const char *host) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    int on = 1;
    if (!inet_aton(host, &address.sin_addr)) errx(2, "%s is not an IPv4 address", host);
    peer = CHECK(socket(AF_INET, SOCK_STREAM, 0));
    if (node == 0) {
        CHECK(setsockopt(peer, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on));
        CHECK(bind(peer, (struct sockaddr *)&address, sizeof address));
        CHECK(listen(peer, 1));
        peer = CHECK(accept(peer, NULL, NULL));
    }
    for (int attempt = 0; node == 1 && connect(peer, (struct sockaddr *)&address, sizeof address) < 0; attempt++) {
        if (attempt == 600) err(1, "cannot connect to %s", host);
        usleep(50000);
    }
    CHECK(setsockopt(peer, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on));
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static long disk_flushes(void) {
    FILE *file = fopen(stat_file, "r");
    long value = 0;
    for (int field = 1; field <= 16; field++)
        if (!file || fscanf(file, "%ld", &value) != 1) errx(1, "%s has no count of flushes", stat_file);
    fclose(file);
    return value;
}

static void start(void) {
    barrier();
    flushes = disk_flushes();
    seconds = now();
}

static int has_time(void) { return now() - seconds < SECONDS; }

static void stop(void) {
    seconds = now() - seconds;
    barrier();
    flushes = disk_flushes() - flushes;
}

static void report(const char *name, long operations) {
    printf("%s %ld %.6f %ld %ld\n", name, operations, seconds, flushes, wrong);
    wrong = 0;
}

static void create(const char *path, int size) {
    int file = CHECK(open(path, O_CREAT | O_EXCL | O_WRONLY, 0644));
    wrong += CHECK(write(file, buffer, size)) != size;
    CHECK(close(file));
}

/* Both nodes open a new file of `size` zeroes. */
static int open_shared(int size, int flags) {
    memset(buffer, 0, size);
    if (node == 0) create("file", size);
    barrier();
    return CHECK(open("file", flags));
}

static void lock_byte(int file, short type, off_t byte) {
    struct flock lock = {.l_type = type, .l_start = byte, .l_len = 1};
    CHECK(fcntl(file, F_SETLKW, &lock));
}

static void write_block(int file, off_t block, int value) {
    memset(buffer, value, BLOCK);
    wrong += CHECK(pwrite(file, buffer, BLOCK, block * BLOCK)) != BLOCK;
}

static void verify_block(int file, off_t block, int value) {
    long length = CHECK(pread(file, buffer, BLOCK, block * BLOCK));
    wrong += length != BLOCK || buffer[0] != (char)value || memcmp(buffer, buffer + 1, BLOCK - 1);
}

static off_t size_of(const char *path) {
    struct stat status;
    CHECK(stat(path, &status));
    return status.st_size;
}

struct record { int node, number; char text[56]; };

static void append_record(int file, int number) {
    struct record record = {.node = node, .number = number};
    memset(record.text, '.', sizeof record.text);
    wrong += CHECK(write(file, &record, sizeof record)) != sizeof record;
}

/* The file must have `count` records of this node, in order. */
static void verify_records(int count) {
    FILE *file = fdopen(CHECK(open("file", O_RDONLY)), "r");
    struct record record;
    int found = 0;
    while (file && fread(&record, sizeof record, 1, file))
        if (record.node == node) wrong += record.number != found++;
    wrong += found != count;
    if (file) fclose(file);
}

static void handoff(void) {
    int file = open_shared(BLOCK, O_RDWR);
    start();
    for (int turn = 0; turn < 200; turn++) {
        if (turn % 2 == node) {
            write_block(file, 0, turn + 1);
            barrier();
        } else {
            await_peer();
            verify_block(file, 0, turn + 1);
            signal_peer();
        }
    }
    stop();
    report("handoff", 100);
    close(file);
}

static void stat_handoff(void) {
    close(open_shared(0, O_RDONLY));
    start();
    for (int turn = 0; turn < 100; turn++) {
        if (turn % 2 == node) {
            CHECK(truncate("file", turn + 1));
            barrier();
        } else {
            await_peer();
            wrong += size_of("file") != turn + 1;
            signal_peer();
        }
    }
    stop();
    report("stat_handoff", 50);
}

static void append_alt(void) {
    int file = open_shared(0, O_WRONLY | O_APPEND);
    start();
    for (int number = 0; number < 150; number++) {
        if (node == 1) await_peer();
        append_record(file, number);
        signal_peer();
        if (node == 0) await_peer();
    }
    stop();
    close(file);
    verify_records(150);
    report("append_alt", 150);
}

static void append(void) {
    int file = open_shared(0, O_WRONLY | O_APPEND), count = 0;
    for (start(); has_time(); count++) append_record(file, count);
    stop();
    close(file);
    verify_records(count);
    report("append", count);
}

static void write_halves(const char *name, int flags) {
    int file = open_shared(MIB, flags), half = MIB / BLOCK / 2, count = 0;
    for (start(); count < half || has_time(); count++) write_block(file, node * half + count % half, 1 + count % half);
    stop();
    for (int block = 0; block < half; block++) verify_block(file, !node * half + block, 1 + block);
    report(name, count);
    close(file);
}

static void disjoint(void) { write_halves("disjoint", O_RDWR); }

static void direct(void) { write_halves("direct", O_RDWR | O_DIRECT); }

static void watch(void) {
    int file = open_shared(0, O_WRONLY | O_APPEND), count = 0;
    off_t size = 0;
    for (start(); has_time(); count++) {
        off_t before = size;
        if (node == 0) append_record(file, count);
        else size = size_of("file");
        wrong += size < before;
    }
    stop();
    report(node == 0 ? "watch_append" : "watch_stat", count);
    close(file);
}

/* The result is valid until the call after the next. */
static const char *path_of(int directory, int owner, int number) {
    static char paths[2][48];
    static int last;
    last = !last;
    snprintf(paths[last], sizeof paths[last], "%d/%d-%d", directory, owner, number);
    return paths[last];
}

static void make_directories(void) {
    CHECK(mkdir(node ? "1" : "0", 0755));
    barrier();
}

static int count_files(const char *path, int with_stat) {
    DIR *directory = opendir(path);
    struct stat status;
    int count = 0;
    if (!directory) err(1, "%s", path);
    for (struct dirent *entry; (entry = readdir(directory)); count += entry->d_name[0] != '.')
        if (with_stat) CHECK(fstatat(dirfd(directory), entry->d_name, &status, AT_SYMLINK_NOFOLLOW));
    closedir(directory);
    return count;
}

static void same_directory(void) {
    make_directories();
    start();
    for (int number = 0; number < FILES; number++) create(path_of(0, node, number), 100);
    stop();
    wrong += count_files("0", 0) != 2 * FILES;
    report("same_directory_create", FILES);
    start();
    for (int number = 0; number < FILES / 5; number++) CHECK(unlink(path_of(0, !node, number)));
    stop();
    wrong += count_files("0", 0) != 2 * (FILES - FILES / 5);
    report("same_directory_unlink", FILES / 5);
}

static void own_directory(void) {
    make_directories();
    start();
    for (int number = 0; number < FILES; number++) create(path_of(node, node, number), 100);
    stop();
    report("own_directory_create", FILES);
    start();
    wrong += count_files(node ? "0" : "1", 1) != FILES;
    stop();
    report("own_directory_list", FILES);
}

static void rename_alt(void) {
    make_directories();
    if (node == 0) create(path_of(0, 0, 0), 0);
    start();
    for (int number = 0; number < 25; number++) {
        if (node == 1) await_peer();
        CHECK(rename(path_of(node, 0, 0), path_of(!node, 0, 0)));
        signal_peer();
        if (node == 0) await_peer();
    }
    stop();
    report("rename_alt", 25);
}

static void renames(void) {
    int count = 0;
    make_directories();
    for (int number = 0; number < 20; number++) create(path_of(0, node, number), 0);
    for (start(); has_time(); count++) {
        int from = count / 20 % 2;
        CHECK(rename(path_of(from, node, count % 20), path_of(!from, node, count % 20)));
    }
    stop();
    wrong += count_files("0", 0) + count_files("1", 0) != 40;
    report("renames", count);
}

static void counter(void) {
    long value = 0;
    int file = open_shared(sizeof value, O_RDWR);
    start();
    for (int number = 0; number < 50; number++) {
        lock_byte(file, F_WRLCK, 0);
        CHECK(pread(file, &value, sizeof value, 0));
        value++;
        CHECK(pwrite(file, &value, sizeof value, 0));
        lock_byte(file, F_UNLCK, 0);
    }
    stop();
    CHECK(pread(file, &value, sizeof value, 0));
    wrong += value != 100;
    report("counter", 50);
    close(file);
}

static void locks(void) {
    int file = open_shared(0, O_RDWR), count;
    for (start(), count = 0; has_time(); count++) {
        lock_byte(file, F_WRLCK, 0);
        lock_byte(file, F_UNLCK, 0);
    }
    stop();
    report("locks_fcntl", count);
    for (start(), count = 0; has_time(); count++) {
        CHECK(flock(file, LOCK_EX));
        CHECK(flock(file, LOCK_UN));
    }
    stop();
    report("locks_flock", count);
    start();
    lock_byte(file, F_WRLCK, 0);
    for (count = 0; has_time(); count++) {
        lock_byte(file, F_WRLCK, (count + 1) % 3);
        lock_byte(file, F_UNLCK, count % 3);
    }
    close(file);
    stop();
    report("locks_ping_pong", count);
}

static void stream(void) {
    int file = CHECK(open(node ? "1" : "0", O_CREAT | O_WRONLY, 0644));
    start();
    for (buffer[0] = 0; buffer[0] < 32; buffer[0]++) wrong += CHECK(write(file, buffer, MIB)) != MIB;
    CHECK(fsync(file));
    stop();
    report("stream_write", 32);
    close(file);
    file = CHECK(open(node ? "0" : "1", O_RDONLY));
    start();
    for (int number = 0; number < 32; number++) wrong += CHECK(read(file, buffer, MIB)) != MIB || buffer[0] != number;
    stop();
    report("stream_read", 32);
    close(file);
    CHECK(unlink(node ? "0" : "1"));
}

#define WORKLOAD(function) {#function, function}
static const struct workload { const char *name; void (*run)(void); } WORKLOADS[] = {
    WORKLOAD(handoff), WORKLOAD(append_alt), WORKLOAD(stat_handoff), WORKLOAD(rename_alt), WORKLOAD(append),
    WORKLOAD(disjoint), WORKLOAD(watch), WORKLOAD(same_directory), WORKLOAD(own_directory), WORKLOAD(renames),
    WORKLOAD(counter), WORKLOAD(locks), WORKLOAD(stream), WORKLOAD(direct), {NULL, NULL},
};

static void enter_new(const char *directory) {
    if (node == 0) CHECK(mkdir(directory, 0755));
    barrier();
    CHECK(chdir(directory));
}

int main(int argc, char **argv) {
    if (argc < 5) errx(2, "usage: pair NODE ADDRESS DIRECTORY STAT_FILE [WORKLOAD...]");
    node = atoi(argv[1]) != 0;
    stat_file = argv[4];
    connect_nodes(argv[2]);
    enter_new(argv[3]);
    for (const struct workload *workload = WORKLOADS; workload->name; workload++) {
        int is_selected = argc == 5;
        for (int index = 5; index < argc; index++) is_selected |= !strcmp(argv[index], workload->name);
        if (!is_selected) continue;
        enter_new(workload->name);
        workload->run();
        CHECK(chdir(".."));
    }
    barrier();
    return 0;
}
