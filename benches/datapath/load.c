// Generates TCP connections, TCP requests or one-way UDP between two network namespaces, and
// prints the rate.
//
// Usage: load connections|requests|udp CLIENT_NETNS SERVER_NETNS ADDRESS PORT SERVER_PORT SECONDS
//
// The client sends to ADDRESS:PORT, and the server listens on SERVER_PORT. Any socket error or
// timeout ends the program with exit code 1.

#include "generator.h"

#define WARM_UP_SECONDS 0.2
// The time that the last connections have to finish.
#define TIMEOUT_SECONDS 5

static struct sockaddr_in target = {.sin_family = AF_INET};
static int server_socket;
static atomic_bool stopping;
static bool keeps_connection;
// Completed requests, or received datagrams.
static atomic_long completed;

static int connect_to_target(int type)
{
	int fd = check(socket(AF_INET, type, 0), "socket");

	check(connect(fd, (struct sockaddr *)&target, sizeof(target)), "connect");
	return fd;
}

// Exchanges one byte per request. The client closes first, with a FIN.
static void *tcp_client(void *unused)
{
	while (!stopping) {
		int fd = connect_to_target(SOCK_STREAM);
		char byte = 0;

		do {
			check(send(fd, &byte, 1, MSG_NOSIGNAL), "send request");
			if (check(recv(fd, &byte, 1, 0), "receive response") == 0) {
				fputs("the server closed without a response\n", stderr);
				exit(1);
			}
			completed++;
		} while (keeps_connection && !stopping);
		close(fd);
	}
	return unused;
}

static void *tcp_server(void *unused)
{
	for (;;) {
		int fd = check(accept(server_socket, NULL, NULL), "accept");
		char byte;

		while (check(recv(fd, &byte, 1, 0), "receive request") > 0)
			check(send(fd, &byte, 1, MSG_NOSIGNAL), "send response");
		close(fd);
	}
	return unused;
}

// Sends one datagram per system call, as fast as possible.
static void *udp_client(void *unused)
{
	static const char payload[UDP_PAYLOAD];
	int fd = connect_to_target(SOCK_DGRAM);

	while (!stopping)
		check(send(fd, payload, sizeof(payload), 0), "send datagram");
	return unused;
}

static void *udp_server(void *unused)
{
	char payload[2 * UDP_PAYLOAD];

	for (;;)
		if (check(recv(server_socket, payload, sizeof(payload), 0), "receive datagram") == UDP_PAYLOAD)
			completed++;
	return unused;
}

static void open_server_socket(bool is_tcp, int port)
{
	struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
	int on = 1;

	server_socket = check(socket(AF_INET, is_tcp ? SOCK_STREAM : SOCK_DGRAM, 0), "socket");
	check(setsockopt(server_socket, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)), "SO_REUSEADDR");
	check(bind(server_socket, (struct sockaddr *)&address, sizeof(address)), "bind");
	if (is_tcp)
		check(listen(server_socket, 4096), "listen");
}

static void stop_clients(const pthread_t *clients, int count)
{
	struct timespec deadline;

	stopping = true;
	clock_gettime(CLOCK_REALTIME, &deadline);
	deadline.tv_sec += TIMEOUT_SECONDS;
	for (int i = 0; i < count; i++) {
		errno = pthread_timedjoin_np(clients[i], NULL, &deadline);
		check(-errno, "a client is stuck");
	}
	// Lets the server read the last FINs and datagrams.
	sleep_for(0.02);
}

int main(int argc, char **argv)
{
	if (argc != 8 || inet_pton(AF_INET, argv[4], &target.sin_addr) != 1) {
		fputs("usage: load connections|requests|udp CLIENT_NETNS SERVER_NETNS ADDRESS PORT SERVER_PORT SECONDS\n",
		      stderr);
		return 2;
	}
	keeps_connection = strcmp(argv[1], "requests") == 0;
	bool is_tcp = keeps_connection || strcmp(argv[1], "connections") == 0;
	int threads = is_tcp && !keeps_connection ? THREADS : 1;
	pthread_t clients[THREADS];

	target.sin_port = htons(atoi(argv[5]));
	enter_netns(argv[3]);
	open_server_socket(is_tcp, atoi(argv[6]));
	for (int i = 0; i < threads; i++)
		spawn(is_tcp ? tcp_server : udp_server);
	enter_netns(argv[2]);
	for (int i = 0; i < threads; i++)
		clients[i] = spawn(is_tcp ? tcp_client : udp_client);

	double start = sleep_for(WARM_UP_SECONDS);
	long before = completed;
	double end = sleep_for(atof(argv[7]));
	long count = completed - before;

	stop_clients(clients, threads);
	printf("%.1f\n", count / (end - start));
	return 0;
}
