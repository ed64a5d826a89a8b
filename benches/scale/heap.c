// An LD_PRELOAD library that counts a process's live heap bytes, for heap.py. It needs glibc.
//
// The counters are in the shared file COUNTER_DIRECTORY/heap-PID. Allocations that precede the
// constructor are not counted, so only differences between two readings are valid.

#include <errno.h>
#include <fcntl.h>
#include <malloc.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *block, size_t size);
void *__libc_memalign(size_t alignment, size_t size);
void __libc_free(void *block);

static struct counters {
	_Atomic int64_t live, peak;
} early, *counters = &early;

__attribute__((constructor)) static void map_counters(void)
{
	char path[256];
	snprintf(path, sizeof(path), COUNTER_DIRECTORY "/heap-%d", getpid());
	int file = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
	if (file < 0 || ftruncate(file, sizeof(*counters)) != 0)
		abort();
	counters = mmap(NULL, sizeof(*counters), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
	if (counters == MAP_FAILED)
		abort();
	close(file);
}

// Counts `block`, which replaces `old_size` bytes, and returns it. A null block has size 0.
static void *count(void *block, size_t old_size)
{
	int64_t live = counters->live += (int64_t)(malloc_usable_size(block) - old_size);
	int64_t peak = counters->peak;
	while (live > peak && !atomic_compare_exchange_weak(&counters->peak, &peak, live))
		;
	return block;
}

void *malloc(size_t size)
{
	return count(__libc_malloc(size), 0);
}

void *calloc(size_t members, size_t size)
{
	return count(__libc_calloc(members, size), 0);
}

void *realloc(void *old, size_t size)
{
	size_t old_size = malloc_usable_size(old);
	void *block = __libc_realloc(old, size);
	// A failure keeps the old block, and a size of 0 frees it.
	return block || size == 0 ? count(block, old_size) : NULL;
}

void *memalign(size_t alignment, size_t size)
{
	return count(__libc_memalign(alignment, size), 0);
}

void *aligned_alloc(size_t alignment, size_t size)
{
	return memalign(alignment, size);
}

int posix_memalign(void **result, size_t alignment, size_t size)
{
	void *block = memalign(alignment, size);
	if (!block)
		return ENOMEM;
	*result = block;
	return 0;
}

void free(void *block)
{
	count(NULL, malloc_usable_size(block));
	__libc_free(block);
}
