// The helpers that the load generators share.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

// The number of client threads for connections, and of server threads.
#define THREADS 4
#define UDP_PAYLOAD 64

static long check(long result, const char *action)
{
	if (result < 0) {
		perror(action);
		exit(1);
	}
	return result;
}

static void enter_netns(const char *path)
{
	check(setns(check(open(path, O_RDONLY), path), CLONE_NEWNET), "setns");
}

static pthread_t spawn(void *(*function)(void *))
{
	pthread_t thread;

	errno = pthread_create(&thread, NULL, function, NULL);
	check(-errno, "pthread_create");
	return thread;
}

// Sleeps, and returns the time afterwards.
static double sleep_for(double seconds)
{
	struct timespec time = {seconds, (seconds - (long)seconds) * 1e9};

	nanosleep(&time, NULL);
	clock_gettime(CLOCK_MONOTONIC, &time);
	return time.tv_sec + time.tv_nsec / 1e9;
}
