/* A disk whose power can be cut: a file system that speaks the kernel's FUSE protocol itself.
 *
 *     disk MOUNT FOLDER      FOLDER: where the contents are kept, in files without names
 *
 * Commands come on standard input, one per line, and each is answered with one JSON line:
 *
 *     lose SEED              the power goes, and comes back when the last user of the disk is gone
 *     fail-syncs N           the next N flushes fail
 *     room N                 N bytes are free; -1: as much as at the begin
 *     delay MS REQUESTS      each read and each of the REQUESTS takes so much longer
 *     hang REQUESTS          they get no answer until the next `hang`
 *     counts                 how often the disk said no since the last `counts`
 *
 * REQUESTS is 0 for none, 1 for flushes, and 2 for flushes and all that changes a file or a name.
 * The end of standard input is the end of the disk and of all that it holds. */
#define _GNU_SOURCE
#include "store.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/fuse.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#define WORKERS 32 /* each request that hangs keeps one */
#define WRITE_BYTES_MAX (1 << 20)
#define BUFFER_BYTES (WRITE_BYTES_MAX + (64 << 10))
#define CACHED_S 3600 /* nobody but the kernel changes anything */
#define BUSY_S 5

enum requests { NONE, FLUSHES, WRITES };

struct request {
    struct fuse_in_header *header;
    char *body;
    size_t body_bytes;
    void *answer; /* BUFFER_BYTES */
};

static const char *mount_path;
static int device;
static pthread_t workers[WORKERS];
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_bool is_off, has_gate;
static atomic_long delay_ms, slow_requests, hanging_requests, syncs_to_fail;
static atomic_ulong failed_syncs, full_writes, delayed;

/* ---- Answers ---- */

static void send_answer(const struct request *request, int error, size_t bytes) {
    struct fuse_out_header header = {
        .len = (uint32_t)(sizeof header + bytes), .error = error, .unique = request->header->unique};
    struct iovec parts[] = {{&header, sizeof header}, {request->answer, bytes}};
    /* The caller may be gone; then nobody waits for the answer. */
    if (writev(device, parts, 2) < 0 && errno != ENOENT && errno != ENODEV)
        perror("cannot answer the kernel");
}

static struct fuse_attr attributes(const struct inode *inode) {
    bool is_folder = S_ISDIR(inode->mode);
    return (struct fuse_attr){
        .ino = inode->number,
        .size = inode->size,
        .blocks = (inode->allocated + 511) / 512,
        .atime = (uint64_t)inode->modified.tv_sec,
        .mtime = (uint64_t)inode->modified.tv_sec,
        .ctime = (uint64_t)inode->modified.tv_sec,
        .atimensec = (uint32_t)inode->modified.tv_nsec,
        .mtimensec = (uint32_t)inode->modified.tv_nsec,
        .ctimensec = (uint32_t)inode->modified.tv_nsec,
        .mode = inode->mode,
        .nlink = is_folder ? 2 : (uint32_t)inode->links,
        .uid = inode->user,
        .gid = inode->group,
        .blksize = PAGE_BYTES,
    };
}

static int answer_attributes(const struct request *request, const struct inode *inode) {
    *(struct fuse_attr_out *)request->answer =
        (struct fuse_attr_out){.attr_valid = CACHED_S, .attr = attributes(inode)};
    return sizeof(struct fuse_attr_out);
}

static int answer_entry(const struct request *request, struct inode *inode) {
    inode->lookups++;
    inode->references++;
    *(struct fuse_entry_out *)request->answer = (struct fuse_entry_out){
        .nodeid = inode->number,
        .entry_valid = CACHED_S,
        .attr_valid = CACHED_S,
        .attr = attributes(inode),
    };
    return sizeof(struct fuse_entry_out);
}

/* ---- Requests: each returns the bytes of its answer, or -errno ---- */

static int begin(const struct request *request) {
    const struct fuse_init_in *wanted = (const void *)request->body;
    const uint32_t known = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_PARALLEL_DIROPS | FUSE_MAX_PAGES;
    *(struct fuse_init_out *)request->answer = (struct fuse_init_out){
        .major = FUSE_KERNEL_VERSION,
        .minor = FUSE_KERNEL_MINOR_VERSION,
        .max_readahead = wanted->max_readahead,
        .flags = wanted->flags & known,
        .max_background = 64,
        .congestion_threshold = 48,
        .max_write = WRITE_BYTES_MAX,
        .max_pages = WRITE_BYTES_MAX / PAGE_BYTES,
        .time_gran = 1,
    };
    return sizeof(struct fuse_init_out);
}

static int make(const struct request *request, struct inode *folder) {
    bool is_folder = request->header->opcode == FUSE_MKDIR;
    const char *name = request->body + (is_folder ? sizeof(struct fuse_mkdir_in)
                                                  : sizeof(struct fuse_mknod_in));
    uint32_t mode = *(const uint32_t *)request->body; /* the first field of both */
    struct inode *made;
    int error = store_make(folder, name, is_folder ? S_IFDIR | mode : mode, &made);
    if (error)
        return error;
    made->user = request->header->uid;
    made->group = request->header->gid;
    return answer_entry(request, made);
}

static int change(const struct request *request, struct inode *inode) {
    const struct fuse_setattr_in *wanted = (const void *)request->body;
    if (wanted->valid & FATTR_SIZE) {
        int error = store_resize(inode, wanted->size);
        if (error)
            return error;
    }
    if (wanted->valid & FATTR_MODE)
        inode->mode = (inode->mode & S_IFMT) | (wanted->mode & ~(uint32_t)S_IFMT);
    if (wanted->valid & FATTR_UID)
        inode->user = wanted->uid;
    if (wanted->valid & FATTR_GID)
        inode->group = wanted->gid;
    if (wanted->valid & FATTR_MTIME_NOW)
        clock_gettime(CLOCK_REALTIME, &inode->modified);
    else if (wanted->valid & FATTR_MTIME)
        inode->modified = (struct timespec){(time_t)wanted->mtime, wanted->mtimensec};
    return answer_attributes(request, inode);
}

static int link_or_rename(const struct request *request, struct inode *inode) {
    size_t fixed = request->header->opcode == FUSE_RENAME2 ? sizeof(struct fuse_rename2_in)
                                                           : sizeof(struct fuse_rename_in);
    if (request->header->opcode == FUSE_LINK) {
        struct inode *linked = store_inode(((const struct fuse_link_in *)request->body)->oldnodeid);
        int error = store_link(linked, inode, request->body + sizeof(struct fuse_link_in));
        return error ? error : answer_entry(request, linked);
    }
    const struct fuse_rename2_in *wanted = (const void *)request->body;
    if (request->header->opcode == FUSE_RENAME2 && wanted->flags)
        return -EINVAL;
    const char *name = request->body + fixed;
    return store_rename(inode, name, store_inode(wanted->newdir), name + strlen(name) + 1);
}

static int list(const struct request *request, const struct inode *folder) {
    const struct fuse_read_in *wanted = (const void *)request->body;
    size_t bytes = 0;
    for (size_t i = 0; i < folder->live.count; i++) {
        const struct name *name = &folder->live.list[i];
        size_t length = strlen(name->text), entry = FUSE_DIRENT_ALIGN(FUSE_NAME_OFFSET + length);
        if (name->serial <= wanted->offset)
            continue;
        if (bytes + entry > wanted->size)
            break;
        struct fuse_dirent *out = (void *)((char *)request->answer + bytes);
        memset(out, 0, entry);
        *out = (struct fuse_dirent){.ino = name->inode->number,
                                    .off = name->serial,
                                    .namelen = (uint32_t)length,
                                    .type = (name->inode->mode & S_IFMT) >> 12};
        memcpy(out->name, name->text, length);
        bytes += entry;
    }
    return (int)bytes;
}

static int read_file(const struct request *request, const struct inode *file) {
    const struct fuse_read_in *wanted = (const void *)request->body;
    ssize_t bytes = pread(file->content, request->answer, wanted->size, (off_t)wanted->offset);
    return bytes < 0 ? -errno : (int)bytes;
}

static int write_file(const struct request *request, struct inode *file) {
    const struct fuse_write_in *wanted = (const void *)request->body;
    int error = store_write(file, wanted + 1, wanted->size, wanted->offset);
    if (error)
        return error;
    *(struct fuse_write_out *)request->answer = (struct fuse_write_out){.size = wanted->size};
    return sizeof(struct fuse_write_out);
}

static int allocate(const struct request *request, struct inode *file) {
    const struct fuse_fallocate_in *wanted = (const void *)request->body;
    if (wanted->mode & ~(uint32_t)FALLOC_FL_KEEP_SIZE)
        return -EOPNOTSUPP;
    return store_allocate(file, wanted->offset + wanted->length, wanted->mode != 0);
}

static int sync_inode(struct inode *inode) {
    bool is_folder = S_ISDIR(inode->mode);
    if (is_off)
        return -EIO; /* it was under way when the power went */
    if (syncs_to_fail > 0) {
        syncs_to_fail--;
        failed_syncs++;
        return is_folder ? -EIO : store_fail_sync(inode);
    }
    if (!is_folder)
        return store_sync(inode);
    store_sync_names();
    return 0;
}

static int tell_room(const struct request *request) {
    uint64_t free_blocks = store_free_bytes() / PAGE_BYTES;
    *(struct fuse_statfs_out *)request->answer = (struct fuse_statfs_out){
        .st = {.blocks = free_blocks + 1, .bfree = free_blocks, .bavail = free_blocks,
               .files = 1 << 20, .ffree = 1 << 20, .bsize = PAGE_BYTES, .frsize = PAGE_BYTES,
               .namelen = 255}};
    return sizeof(struct fuse_statfs_out);
}

static int handle(const struct request *request) {
    struct inode *inode = store_inode(request->header->nodeid), *found;
    switch (request->header->opcode) {
    case FUSE_INIT: return begin(request);
    case FUSE_STATFS: return tell_room(request);
    case FUSE_DESTROY: return 0;
    case FUSE_LOOKUP:
        found = store_look_up(inode, request->body);
        return found ? answer_entry(request, found) : -ENOENT;
    case FUSE_GETATTR: return answer_attributes(request, inode);
    case FUSE_SETATTR: return change(request, inode);
    case FUSE_MKNOD:
    case FUSE_MKDIR: return make(request, inode);
    case FUSE_UNLINK: return store_unlink(inode, request->body, false);
    case FUSE_RMDIR: return store_unlink(inode, request->body, true);
    case FUSE_LINK:
    case FUSE_RENAME:
    case FUSE_RENAME2: return link_or_rename(request, inode);
    case FUSE_OPENDIR:
        memset(request->answer, 0, sizeof(struct fuse_open_out));
        return sizeof(struct fuse_open_out);
    case FUSE_RELEASEDIR: return 0;
    case FUSE_READDIR: return list(request, inode);
    case FUSE_READ: return read_file(request, inode);
    case FUSE_WRITE: return write_file(request, inode);
    case FUSE_FALLOCATE: return allocate(request, inode);
    case FUSE_FSYNC:
    case FUSE_FSYNCDIR: return sync_inode(inode);
    /* The kernel takes this for "no need to ask": of opening and closing files too. */
    default: return -ENOSYS;
    }
}

static void forget(const struct request *request) {
    if (request->header->opcode == FUSE_FORGET) {
        const struct fuse_forget_in *one = (const void *)request->body;
        store_forget(store_inode(request->header->nodeid), one->nlookup);
        return;
    }
    const struct fuse_batch_forget_in *batch = (const void *)request->body;
    const struct fuse_forget_one *all = (const void *)(batch + 1);
    for (uint32_t i = 0; i < batch->count; i++)
        store_forget(store_inode(all[i].nodeid), all[i].nlookup);
}

static bool is_among(uint32_t code, long requests) {
    switch (code) {
    case FUSE_IOCTL: return requests >= FLUSHES;
    case FUSE_FSYNC: return requests >= FLUSHES && !has_gate;
    case FUSE_FSYNCDIR: return requests >= FLUSHES;
    case FUSE_WRITE:
    case FUSE_FALLOCATE:
    case FUSE_SETATTR:
    case FUSE_MKNOD:
    case FUSE_MKDIR:
    case FUSE_UNLINK:
    case FUSE_RMDIR:
    case FUSE_LINK:
    case FUSE_RENAME:
    case FUSE_RENAME2: return requests >= WRITES;
    default: return false;
    }
}

static bool must_wait(uint32_t code, long waited_ms) {
    bool is_slow = code == FUSE_READ || is_among(code, slow_requests);
    return !is_off && (is_among(code, hanging_requests) || (is_slow && waited_ms < delay_ms));
}

static void take_longer(const struct request *request) {
    uint32_t code = request->header->opcode;
    if (code == FUSE_IOCTL) {
        if (((const struct fuse_ioctl_in *)request->body)->cmd != FLUSH_GATE)
            return;
        has_gate = true;
    }
    delayed += must_wait(code, 0);
    for (long waited_ms = 0; must_wait(code, waited_ms); waited_ms += 5)
        usleep(5000);
}

static void *work(void *unused) {
    (void)unused;
    char *buffer = malloc(BUFFER_BYTES);
    struct request request = {.answer = malloc(BUFFER_BYTES)};
    for (;;) {
        ssize_t bytes = read(device, buffer, BUFFER_BYTES);
        if (bytes < 0 && (errno == EINTR || errno == ENOENT || errno == EAGAIN))
            continue;
        if (bytes < (ssize_t)sizeof(struct fuse_in_header))
            break; /* ENODEV: it is not mounted any more */
        request.header = (void *)buffer;
        request.body = buffer + sizeof(struct fuse_in_header);
        uint32_t code = request.header->opcode;
        take_longer(&request);
        pthread_mutex_lock(&lock);
        bool is_answered = code != FUSE_FORGET && code != FUSE_BATCH_FORGET && code != FUSE_INTERRUPT;
        int result = is_answered ? handle(&request) : 0;
        if (code == FUSE_FORGET || code == FUSE_BATCH_FORGET)
            forget(&request);
        pthread_mutex_unlock(&lock);
        full_writes += result == -ENOSPC;
        if (is_answered)
            send_answer(&request, result < 0 ? result : 0, result < 0 ? 0 : (size_t)result);
    }
    free(buffer);
    free(request.answer);
    return nullptr;
}

/* ---- Mounting and commands ---- */

static int attach(void) {
    char options[128];
    device = open("/dev/fuse", O_RDWR | O_CLOEXEC);
    if (device < 0)
        return -errno;
    snprintf(options, sizeof options,
             "fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions", device);
    if (mount("quorumq-disk", mount_path, "fuse.quorumq-disk", MS_NOSUID | MS_NODEV, options) != 0)
        return -errno;
    for (int i = 0; i < WORKERS; i++)
        pthread_create(&workers[i], nullptr, work, nullptr);
    return 0;
}

/* With the mount goes all that the kernel holds; first it writes what was stored in mapped files. */
static int detach(void) {
    for (int tries = 0; umount2(mount_path, 0) != 0; tries++) {
        if (errno != EBUSY || tries == BUSY_S * 100)
            return -errno;
        usleep(10000);
    }
    for (int i = 0; i < WORKERS; i++)
        pthread_join(workers[i], nullptr);
    close(device);
    return 0;
}

static int obey(const char *line) {
    int64_t number = 0, requests = NONE;
    if (sscanf(line, "lose %" SCNd64, &number) == 1) {
        is_off = true;
        int error = detach();
        if (!error) {
            struct loss loss = store_lose((uint64_t)number);
            is_off = false;
            error = attach();
            if (!error)
                printf("{\"files\": %" PRIu64 ", \"bytes\": %" PRIu64 ", \"names\": %" PRIu64
                       "}\n",
                       loss.files, loss.bytes, loss.names);
        }
        return error;
    }
    if (strcmp(line, "counts\n") == 0) {
        printf("{\"failed_syncs\": %lu, \"full_writes\": %lu, \"delayed\": %lu}\n",
               atomic_exchange(&failed_syncs, 0), atomic_exchange(&full_writes, 0),
               atomic_exchange(&delayed, 0));
        return 0;
    }
    if (sscanf(line, "fail-syncs %" SCNd64, &number) == 1) {
        syncs_to_fail = number;
    } else if (sscanf(line, "delay %" SCNd64 " %" SCNd64, &number, &requests) == 2) {
        slow_requests = requests;
        delay_ms = number;
    } else if (sscanf(line, "hang %" SCNd64, &requests) == 1) {
        hanging_requests = requests;
    } else if (sscanf(line, "room %" SCNd64, &number) == 1) {
        pthread_mutex_lock(&lock);
        store_limit_room(number);
        pthread_mutex_unlock(&lock);
    } else {
        return -EINVAL;
    }
    printf("{}\n");
    return 0;
}

int main(int count, char **words) {
    if (count != 3) {
        fprintf(stderr, "usage: disk MOUNT FOLDER\n");
        return 2;
    }
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = files.rlim_max;
    setrlimit(RLIMIT_NOFILE, &files);
    mount_path = words[1];
    int error = store_open(words[2]);
    if (!error)
        error = attach();
    if (error) {
        fprintf(stderr, "cannot mount %s: %s\n", mount_path, strerror(-error));
        return 1;
    }
    printf("{}\n");
    fflush(stdout);
    char line[100];
    while (fgets(line, sizeof line, stdin)) {
        error = obey(line);
        if (error)
            printf("{\"error\": \"%s\"}\n", strerror(-error));
        fflush(stdout);
    }
    umount2(mount_path, MNT_DETACH);
    return 0;
}
