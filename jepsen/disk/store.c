#define _GNU_SOURCE
#include "store.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

static const char *contents; /* the folder for contents */
static struct inode **inodes;
static uint64_t last_number;
static uint64_t used_bytes, capacity_bytes, usual_capacity_bytes;
static uint64_t random_state;

static void *checked(void *memory) {
    if (memory == nullptr) {
        fprintf(stderr, "the disk has no memory left\n");
        abort();
    }
    return memory;
}

static uint64_t draw(uint64_t below) { /* splitmix64 */
    uint64_t z = random_state += 0x9e3779b97f4a7c15u;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9u;
    z = (z ^ z >> 27) * 0x94d049bb133111ebu;
    return (z ^ z >> 31) % below;
}

static uint64_t least(uint64_t a, uint64_t b) { return a < b ? a : b; }
static uint64_t most(uint64_t a, uint64_t b) { return a > b ? a : b; }

/* ---- Inodes and names ---- */

static struct inode *new_inode(uint32_t mode) {
    struct inode *inode = checked(calloc(1, sizeof *inode));
    inode->content = -1;
    inode->mode = mode;
    clock_gettime(CLOCK_REALTIME, &inode->modified);
    inode->number = ++last_number;
    if ((last_number & (last_number - 1)) == 0)
        inodes = checked(realloc(inodes, 2 * last_number * sizeof *inodes));
    inodes[last_number] = inode;
    return inode;
}

static void release(struct inode *inode, uint64_t references);

static void clear_names(struct names *names, bool are_live) {
    for (size_t i = 0; i < names->count; i++) {
        free(names->list[i].text);
        names->list[i].inode->links -= are_live;
        release(names->list[i].inode, 1);
    }
    free(names->list);
    *names = (struct names){0};
}

static void release(struct inode *inode, uint64_t references) {
    inode->references -= references;
    if (inode->references > 0 || inode->number == ROOT)
        return;
    clear_names(&inode->live, true);
    clear_names(&inode->durable, false);
    if (inode->content >= 0)
        close(inode->content);
    used_bytes -= inode->allocated;
    free(inode->images);
    free(inode->image_of);
    inodes[inode->number] = nullptr;
    free(inode);
}

static void copy_names(struct names *to, const struct names *from, bool are_live) {
    struct names old = *to;
    to->count = from->count;
    to->list = checked(calloc(from->count + 1, sizeof *to->list));
    for (size_t i = 0; i < from->count; i++) {
        to->list[i] = from->list[i];
        to->list[i].text = checked(strdup(from->list[i].text));
        to->list[i].inode->references++;
        to->list[i].inode->links += are_live;
    }
    clear_names(&old, are_live);
}

static struct name *find(const struct names *names, const char *text) {
    for (size_t i = 0; i < names->count; i++)
        if (strcmp(names->list[i].text, text) == 0)
            return &names->list[i];
    return nullptr;
}

static void touch(struct inode *folder) {
    folder->names_changed = true;
    clock_gettime(CLOCK_REALTIME, &folder->modified);
}

static void add_name(struct inode *folder, const char *text, struct inode *inode) {
    struct names *names = &folder->live;
    names->list = checked(realloc(names->list, (names->count + 1) * sizeof *names->list));
    names->list[names->count++] =
        (struct name){checked(strdup(text)), inode, ++folder->last_serial};
    inode->references++;
    inode->links++;
    touch(folder);
}

static void remove_name(struct inode *folder, struct name *name) {
    struct names *names = &folder->live;
    struct inode *inode = name->inode;
    free(name->text);
    memmove(name, name + 1, (size_t)(names->list + names->count - name - 1) * sizeof *name);
    names->count--;
    inode->links--;
    touch(folder);
    release(inode, 1);
}

int store_open(const char *folder) {
    struct statvfs status;
    if (statvfs(folder, &status) != 0)
        return -errno;
    contents = folder;
    capacity_bytes = usual_capacity_bytes = status.f_bavail * status.f_frsize;
    new_inode(S_IFDIR | 0755);
    return 0;
}

struct inode *store_inode(uint64_t number) {
    return number > 0 && number <= last_number ? inodes[number] : nullptr;
}

struct inode *store_look_up(const struct inode *folder, const char *name) {
    struct name *found = find(&folder->live, name);
    return found ? found->inode : nullptr;
}

void store_forget(struct inode *inode, uint64_t lookups) {
    inode->lookups -= lookups;
    release(inode, lookups);
}

int store_make(struct inode *folder, const char *name, uint32_t mode, struct inode **made) {
    if (find(&folder->live, name))
        return -EEXIST;
    int content = -1;
    if (S_ISREG(mode)) {
        content = open(contents, O_TMPFILE | O_RDWR | O_CLOEXEC, 0600);
        if (content < 0)
            return -errno;
    } else if (!S_ISDIR(mode)) {
        return -EPERM;
    }
    *made = new_inode(mode);
    (*made)->content = content;
    add_name(folder, name, *made);
    return 0;
}

int store_link(struct inode *inode, struct inode *folder, const char *name) {
    if (find(&folder->live, name))
        return -EEXIST;
    add_name(folder, name, inode);
    return 0;
}

int store_unlink(struct inode *folder, const char *name, bool is_folder) {
    struct name *found = find(&folder->live, name);
    if (!found)
        return -ENOENT;
    if (S_ISDIR(found->inode->mode) != is_folder)
        return is_folder ? -ENOTDIR : -EISDIR;
    if (found->inode->live.count > 0)
        return -ENOTEMPTY;
    remove_name(folder, found);
    return 0;
}

int store_rename(struct inode *from, const char *name, struct inode *to, const char *new_name) {
    struct name *found = find(&from->live, name), *old = find(&to->live, new_name);
    if (!found)
        return -ENOENT;
    struct inode *inode = found->inode;
    if (old && old->inode == inode)
        return 0;
    if (old && old->inode->live.count > 0)
        return -ENOTEMPTY;
    if (old)
        remove_name(to, old);
    add_name(to, new_name, inode);
    remove_name(from, find(&from->live, name));
    return 0;
}

/* ---- Contents ---- */

static struct image *image_at(const struct inode *file, uint64_t page) {
    uint32_t place = page < file->page_count ? file->image_of[page] : 0;
    return place ? &file->images[place - 1] : nullptr;
}

static struct image *add_image(struct inode *file, uint64_t page) {
    if (page >= file->page_count) {
        size_t count = most(page + 1, 2 * file->page_count);
        file->image_of = checked(realloc(file->image_of, count * sizeof *file->image_of));
        memset(file->image_of + file->page_count, 0,
               (count - file->page_count) * sizeof *file->image_of);
        file->page_count = count;
    }
    if (file->image_count == file->image_room) {
        file->image_room = most(8, 2 * file->image_room);
        file->images = checked(realloc(file->images, file->image_room * sizeof *file->images));
    }
    struct image *image = &file->images[file->image_count++];
    memset(image, 0, sizeof *image);
    image->page = page;
    file->image_of[page] = (uint32_t)file->image_count;
    return image;
}

/* Before these bytes change: keep what the disk has of their pages. */
static int keep(struct inode *file, uint64_t begin, uint64_t end) {
    for (uint64_t page = begin / PAGE_BYTES; page * PAGE_BYTES < end; page++) {
        struct image *image = image_at(file, page);
        if (image) {
            image->failed = false; /* a page that changes is written once more, as a whole */
        } else if (page * PAGE_BYTES < file->durable_size) {
            image = add_image(file, page);
            if (pread(file->content, image->bytes, PAGE_BYTES, (off_t)(page * PAGE_BYTES)) < 0)
                return -errno;
        }
    }
    return 0;
}

static int take_room(struct inode *file, uint64_t end) {
    if (end <= file->allocated)
        return 0;
    uint64_t more = end - file->allocated;
    if (more > store_free_bytes())
        return -ENOSPC;
    file->allocated = end;
    used_bytes += more;
    return 0;
}

int store_write(struct inode *file, const void *bytes, size_t count, uint64_t offset) {
    int error = take_room(file, offset + count);
    if (!error)
        error = keep(file, offset, offset + count);
    if (error)
        return error;
    for (size_t done = 0; done < count;) {
        ssize_t wrote = pwrite(file->content, (const char *)bytes + done, count - done,
                               (off_t)(offset + done));
        if (wrote < 0)
            return -errno;
        done += (size_t)wrote;
    }
    file->size = most(file->size, offset + count);
    clock_gettime(CLOCK_REALTIME, &file->modified);
    return 0;
}

int store_resize(struct inode *file, uint64_t size) {
    int error = size < file->size ? keep(file, size, most(file->size, file->durable_size)) : 0;
    if (error)
        return error;
    if (ftruncate(file->content, (off_t)size) != 0)
        return -errno;
    if (size < file->allocated) {
        used_bytes -= file->allocated - size;
        file->allocated = size;
    }
    file->size = size;
    clock_gettime(CLOCK_REALTIME, &file->modified);
    return 0;
}

int store_allocate(struct inode *file, uint64_t end, bool keep_size) {
    int error = take_room(file, end);
    return error || keep_size || end <= file->size ? error : store_resize(file, end);
}

/* ---- What is on the disk ---- */

int store_sync(struct inode *file) {
    size_t kept = 0;
    for (size_t i = 0; i < file->image_count; i++) {
        struct image *image = &file->images[i];
        file->image_of[image->page] = 0;
        if (image->failed) {
            file->images[kept++] = *image;
            file->image_of[image->page] = (uint32_t)kept;
        }
    }
    file->image_count = kept;
    file->durable_size = file->size;
    return 0;
}

int store_fail_sync(struct inode *file) {
    for (uint64_t page = file->durable_size / PAGE_BYTES; page * PAGE_BYTES < file->size; page++)
        if (!image_at(file, page) && page * PAGE_BYTES >= file->durable_size)
            add_image(file, page); /* of zeros: nothing was ever written there */
    for (size_t i = 0; i < file->image_count; i++)
        file->images[i].failed = true;
    return -EIO;
}

void store_sync_names(void) {
    for (uint64_t number = 1; number <= last_number; number++) {
        struct inode *folder = inodes[number];
        if (folder && folder->names_changed) {
            copy_names(&folder->durable, &folder->live, false);
            folder->names_changed = false;
        }
    }
}

static void must_write(const struct inode *file, const void *bytes, size_t count, uint64_t at) {
    if (pwrite(file->content, bytes, count, (off_t)at) != (ssize_t)count) {
        perror("the disk cannot bring back what was synced");
        abort();
    }
}

/* Pages behind the end that was synced: each may have been written, or not. */
static uint64_t lose_growth(const struct inode *file, uint64_t end) {
    static const unsigned char zeros[PAGE_BYTES];
    uint64_t lost = 0;
    for (uint64_t at = file->durable_size; at < end;) {
        uint64_t next = least(end, (at / PAGE_BYTES + 1) * PAGE_BYTES);
        if (!image_at(file, at / PAGE_BYTES) && draw(4) == 0) {
            must_write(file, zeros, next - at, at);
            lost += next - at;
        }
        at = next;
    }
    return lost;
}

static uint64_t lose_content(struct inode *file, bool everything) {
    uint64_t end = file->durable_size, lost = 0;
    if (!everything && file->size > end) {
        end += draw(file->size - end + 1);
        lost += lose_growth(file, end);
    } else if (!everything && draw(2)) {
        end = file->size; /* the file had become shorter */
    }
    for (size_t i = 0; i < file->image_count; i++) {
        struct image *image = &file->images[i];
        uint64_t sectors = PAGE_BYTES / SECTOR_BYTES;
        if (!everything && !image->failed)
            sectors = draw(2) ? draw(sectors + 1) : 0; /* the first ones are old, the rest new */
        must_write(file, image->bytes, sectors * SECTOR_BYTES, image->page * PAGE_BYTES);
        file->image_of[image->page] = 0;
        lost += sectors * SECTOR_BYTES;
    }
    file->image_count = 0;
    if (ftruncate(file->content, (off_t)end) != 0)
        abort();
    lost += file->size > end ? file->size - end : 0;
    used_bytes += end - file->allocated;
    file->size = file->durable_size = file->allocated = end;
    return lost;
}

/* The kernel writes files back in any order, so one can be complete while an older one is not. */
static uint64_t lose_all_or_nothing(struct inode *file) {
    if (draw(2))
        store_sync(file);
    return lose_content(file, true);
}

static uint64_t lose_names(struct inode *folder) {
    uint64_t lost = 0;
    for (size_t i = 0; i < folder->live.count; i++) {
        struct name *name = &folder->live.list[i], *old = find(&folder->durable, name->text);
        lost += !old || old->inode != name->inode;
    }
    for (size_t i = 0; i < folder->durable.count; i++)
        lost += !find(&folder->live, folder->durable.list[i].text);
    copy_names(&folder->live, &folder->durable, true);
    folder->names_changed = false;
    return lost;
}

struct loss store_lose(uint64_t seed) {
    struct loss loss = {0};
    random_state = seed;
    enum extent { EVERYTHING, SOME_FILES, SOME_PAGES };
    static const enum extent extents[] = {EVERYTHING, EVERYTHING, SOME_FILES, SOME_PAGES};
    enum extent extent = extents[draw(sizeof extents / sizeof *extents)];
    if (extent == SOME_FILES || (extent == SOME_PAGES && draw(2)))
        store_sync_names(); /* a journal also writes by itself, now and then */
    /* Nothing is freed below the hands of these loops: the kernel's lookups go last. */
    for (uint64_t number = 1; number <= last_number; number++)
        if (inodes[number])
            inodes[number]->references++;
    for (uint64_t number = 1; number <= last_number; number++) {
        struct inode *inode = inodes[number];
        if (inode && inode->names_changed)
            loss.names += lose_names(inode);
        if (inode && (inode->image_count > 0 || inode->size != inode->durable_size)) {
            uint64_t bytes = extent == SOME_FILES ? lose_all_or_nothing(inode)
                                                  : lose_content(inode, extent == EVERYTHING);
            loss.bytes += bytes;
            loss.files += bytes > 0;
        }
    }
    for (uint64_t number = 1; number <= last_number; number++) {
        struct inode *inode = inodes[number];
        if (inode) {
            uint64_t lookups = inode->lookups;
            inode->lookups = 0;
            release(inode, lookups + 1);
        }
    }
    return loss;
}

/* ---- Room ---- */

uint64_t store_free_bytes(void) {
    return capacity_bytes > used_bytes ? capacity_bytes - used_bytes : 0;
}

void store_limit_room(int64_t free_bytes) {
    capacity_bytes = free_bytes < 0 ? usual_capacity_bytes : used_bytes + (uint64_t)free_bytes;
}
