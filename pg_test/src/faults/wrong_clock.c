/*
 * Loaded into a server before the C library: its wall clock is what the file PG_HA_TEST_CLOCK says. See `faults::Clock`.
 *
 * PostgreSQL reads the clock in its handler of SIGALRM, so nothing here may allocate. libfaketime does, where the time can
 * be set from outside, and now and then a server dies of a corrupted heap.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND INT64_C(1000000000)

/* The setting that is not in force is written, and then put in force. */
static const volatile struct
{
	int64_t in_force;
	struct
	{
		/* 1: nanoseconds are added to the true time; 0: they are the time. */
		int64_t runs;
		int64_t nanoseconds;
	} settings[2];
} *shared;

static int (*true_clock)(clockid_t, struct timespec *);

__attribute__((constructor)) static void attach(void)
{
	const char *path = getenv("PG_HA_TEST_CLOCK");
	int file = path ? open(path, O_RDONLY) : -1;

	shared = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
	true_clock = dlsym(RTLD_NEXT, "clock_gettime");
	if (shared == MAP_FAILED || !true_clock)
		abort();
	close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
	int failed;

	/* The constructors of other libraries come first. */
	if (!true_clock)
		attach();
	failed = true_clock(clock, now);
	if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
	{
		int which = shared->in_force != 0;
		int64_t shown = shared->settings[which].nanoseconds;

		if (shared->settings[which].runs)
			shown += now->tv_sec * SECOND + now->tv_nsec;
		now->tv_sec = shown / SECOND;
		now->tv_nsec = shown % SECOND;
	}
	return failed;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone)
{
	struct timespec exact;

	(void) zone;
	clock_gettime(CLOCK_REALTIME, &exact);
	now->tv_sec = exact.tv_sec;
	now->tv_usec = exact.tv_nsec / 1000;
	return 0;
}

time_t time(time_t *now)
{
	struct timespec exact;

	clock_gettime(CLOCK_REALTIME, &exact);
	if (now)
		*now = exact.tv_sec;
	return exact.tv_sec;
}
