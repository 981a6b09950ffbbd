/* What the disk holds, and what it would hold after a power loss. No protocol, no threads: the
 * caller has the lock. Functions that can fail return 0 or -errno. */
#ifndef STORE_H
#define STORE_H

#include <stdint.h>
#include <sys/types.h>
#include <time.h>

#define PAGE_BYTES 4096
#define FLUSH_GATE 0x7146 /* an ioctl without data; see flush_gate.c */
#define SECTOR_BYTES 512 /* the least that is written whole or not at all */
#define ROOT 1

struct inode;

struct name {
    char *text;
    struct inode *inode;
    uint64_t serial; /* rises in a folder: a listing goes on behind it, whatever was deleted */
};

struct names {
    struct name *list;
    size_t count;
};

/* A page as it is on the disk, while the file has a newer one. `failed`: the kernel tried to write
 * the newer one, got an error and will not try again, so that no later flush saves it either. */
struct image {
    uint64_t page;
    bool failed;
    unsigned char bytes[PAGE_BYTES];
};

struct inode {
    uint64_t number;
    uint32_t mode, user, group;
    struct timespec modified;
    uint64_t links;      /* names in folders as they are seen */
    uint64_t references; /* these, names in folders as they are on the disk, and `lookups` */
    uint64_t lookups;    /* by the kernel */
    /* A file. */
    int content; /* of what is seen: a file without a name, so that nothing is left behind */
    uint64_t size, durable_size, allocated;
    struct image *images;
    size_t image_count, image_room;
    uint32_t *image_of; /* by page: place in `images` + 1, or 0 */
    size_t page_count;
    /* A folder. */
    struct names live, durable;
    uint64_t last_serial;
    bool names_changed;
};

struct loss {
    uint64_t files, bytes, names;
};

int store_open(const char *folder);
struct inode *store_inode(uint64_t number);
struct inode *store_look_up(const struct inode *folder, const char *name);
void store_forget(struct inode *inode, uint64_t lookups);
int store_make(struct inode *folder, const char *name, uint32_t mode, struct inode **made);
int store_link(struct inode *inode, struct inode *folder, const char *name);
int store_unlink(struct inode *folder, const char *name, bool is_folder);
int store_rename(struct inode *from, const char *name, struct inode *to, const char *new_name);

int store_write(struct inode *file, const void *bytes, size_t count, uint64_t offset);
int store_resize(struct inode *file, uint64_t size);
int store_allocate(struct inode *file, uint64_t end, bool keep_size);

/* What the file holds is on the disk from now on. */
int store_sync(struct inode *file);
/* The disk answered with an error: what was to be written never will be, though it can be read. */
int store_fail_sync(struct inode *file);
/* The names in all folders are on the disk from now on. */
void store_sync_names(void);

/* The power goes, and nobody uses the files any more. What was synced is as it was. Of the rest
 * goes everything, or, as `seed` has it, some files, some pages, some ends and all or no names. */
struct loss store_lose(uint64_t seed);

uint64_t store_free_bytes(void);
/* Room for so much more; a negative number: as much as the machine had at the begin. */
void store_limit_room(int64_t free_bytes);

#endif
