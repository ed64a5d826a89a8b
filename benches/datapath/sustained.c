// Generates many distinct flows between two network namespaces.
//
// Usage: sustained tcp|udp|open CLIENT_NETNS SERVER_NETNS ADDRESS FIRST_PORT PORTS SECONDS FLOWS
//
// tcp, udp  Each exchange uses a new socket. The run lasts SECONDS, and up to twice as long until
//           the server has seen more than FLOWS distinct flows.
// open      Opens FLOWS UDP flows, and then revisits them in a scattered order for SECONDS.
//
// Prints a line each second: the time, and the totals of exchanges, failures and distinct flows.

#include "generator.h"

#include <sys/epoll.h>
#include <sys/resource.h>

#define MAX_PORTS 256
#define OPEN_SOCKETS 2000
// A prime, so that its multiples visit every open flow.
#define STRIDE 104729

static struct in_addr target;
static int type, first_port, ports, servers[MAX_PORTS], clients[OPEN_SOCKETS];
static long flows;
static atomic_long completed, failed, distinct;

// The timeout is below TCP's initial RTO, so a lost SYN counts as a failure.
static int open_socket(void)
{
	const struct timeval timeout = {.tv_usec = 900000};
	int fd = check(socket(AF_INET, type, 0), "socket");

	check(setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof(timeout)), "SO_RCVTIMEO");
	if (type == SOCK_STREAM)
		check(setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof(timeout)), "SO_SNDTIMEO");
	return fd;
}

// Replies to one request on the port with this index. The server closes first.
static void serve(int index)
{
	static unsigned char seen[MAX_PORTS][65536 / 8];
	struct sockaddr_in peer;
	socklen_t length = sizeof(peer);
	char payload[UDP_PAYLOAD];

	if (type == SOCK_STREAM) {
		int fd = accept(servers[index], (struct sockaddr *)&peer, &length);

		if (fd < 0)
			return;
		if (recv(fd, payload, sizeof(payload), 0) > 0)
			send(fd, payload, sizeof(payload), MSG_NOSIGNAL);
		close(fd);
	} else {
		if (recvfrom(servers[index], payload, sizeof(payload), 0, (struct sockaddr *)&peer, &length) < 0)
			return;
		sendto(servers[index], payload, sizeof(payload), 0, (struct sockaddr *)&peer, length);
	}
	distinct += !(seen[index][peer.sin_port / 8] & 1 << peer.sin_port % 8);
	seen[index][peer.sin_port / 8] |= 1 << peer.sin_port % 8;
}

// Each pair of a client thread and a server thread has its own ports.
static void *churn_server(void *unused)
{
	static atomic_int threads;
	int poller = check(epoll_create1(0), "epoll_create1");
	struct epoll_event event = {.events = EPOLLIN};

	for (event.data.fd = threads++; event.data.fd < ports; event.data.fd += THREADS)
		check(epoll_ctl(poller, EPOLL_CTL_ADD, servers[event.data.fd], &event), "epoll_ctl");
	for (;;)
		if (epoll_wait(poller, &event, 1, -1) == 1)
			serve(event.data.fd);
	return unused;
}

static void *churn_client(void *unused)
{
	static atomic_int threads;
	char payload[UDP_PAYLOAD] = {};

	for (int index = threads++;; index = (index + THREADS) % ports) {
		struct sockaddr_in address = {AF_INET, htons(first_port + index), target};
		int fd = open_socket();

		if (connect(fd, (struct sockaddr *)&address, sizeof(address)) == 0 &&
		    send(fd, payload, sizeof(payload), MSG_NOSIGNAL) > 0 &&
		    recv(fd, payload, sizeof(payload), 0) == sizeof(payload) &&
		    (type == SOCK_DGRAM || recv(fd, payload, 1, 0) == 0))
			completed++;
		else
			failed++;
		close(fd);
	}
	return unused;
}

// Exchanges one packet each way. All sockets are in use, whatever the number of flows.
static bool visit(long flow)
{
	int client = flow % OPEN_SOCKETS, index = (flow / OPEN_SOCKETS + client) % ports;
	struct sockaddr_in address = {AF_INET, htons(first_port + index), target};
	char payload[UDP_PAYLOAD] = {};

	sendto(clients[client], payload, sizeof(payload), 0, (struct sockaddr *)&address, sizeof(address));
	serve(index);
	return recv(clients[client], payload, sizeof(payload), 0) == sizeof(payload);
}

static void *revisit(void *unused)
{
	for (long flow = 0;; flow = (flow + STRIDE) % flows) {
		if (visit(flow))
			completed++;
		else
			failed++;
	}
	return unused;
}

static void open_flows(void)
{
	check(setrlimit(RLIMIT_NOFILE, &(struct rlimit){4096, 4096}), "setrlimit");
	for (int i = 0; i < OPEN_SOCKETS; i++)
		clients[i] = open_socket();
	for (long flow = 0; flow < flows; flow++)
		failed += !visit(flow);
	spawn(revisit);
}

int main(int argc, char **argv)
{
	if (argc != 9 || inet_pton(AF_INET, argv[4], &target) != 1 || (ports = atoi(argv[6])) < THREADS ||
	    ports > MAX_PORTS) {
		fputs("usage: sustained tcp|udp|open CLIENT_NETNS SERVER_NETNS ADDRESS FIRST_PORT PORTS SECONDS FLOWS\n",
		      stderr);
		return 2;
	}
	bool churns = strcmp(argv[1], "open") != 0;
	double seconds = atof(argv[7]);

	type = strcmp(argv[1], "tcp") == 0 ? SOCK_STREAM : SOCK_DGRAM;
	first_port = atoi(argv[5]);
	flows = atol(argv[8]);
	enter_netns(argv[3]);
	for (int i = 0; i < ports; i++) {
		struct sockaddr_in address = {AF_INET, htons(first_port + i)};

		servers[i] = open_socket();
		check(bind(servers[i], (struct sockaddr *)&address, sizeof(address)), "bind");
		if (type == SOCK_STREAM)
			check(listen(servers[i], 128), "listen");
	}
	enter_netns(argv[2]);
	if (!churns)
		open_flows();
	for (int i = 0; churns && i < THREADS; i++) {
		spawn(churn_server);
		spawn(churn_client);
	}

	double start = sleep_for(0), elapsed = 0;

	while (elapsed < seconds * (churns && distinct <= flows ? 2 : 1)) {
		elapsed = sleep_for(seconds < 1 ? seconds : 1) - start;
		printf("%.4f %ld %ld %ld\n", elapsed, (long)completed, (long)failed, (long)distinct);
	}
	return 0;
}
