// An MQTT 3.1.1 load client that checks the sequence number of every delivery.
//
// usage: mqtt_load PORT TOPICS SUBSCRIBERS QOS WINDOW PAYLOAD_BYTES SECONDS [RATE]
//
// Each topic has one publisher and SUBSCRIBERS subscribers, whose sessions are persistent if QOS is 1. Like a device,
// each subscriber also subscribes to a topic of its own. A publisher stays at most WINDOW messages ahead of its
// acknowledgements and of its slowest subscriber, so a broker has no reason to drop anything. With a RATE,
// the publishers together send that many messages per second, with random gaps.
//
// The client prints a line of JSON once it has connected, and another once every message has arrived. After each, it
// waits for a line on its standard input, so that the caller can measure the broker.

#include <arpa/inet.h>
#include <err.h>
#include <math.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <time.h>
#include <unistd.h>

enum { CONNECT = 0x10, CONNACK = 0x20, PUBLISH = 0x30, PUBACK = 0x40, SUBSCRIBE = 0x82, SUBACK = 0x90 };
enum { PAYLOAD_MAX = 1024, PACKET_MAX = PAYLOAD_MAX + 128, WINDOW_MAX = 1000, READ_BYTES = 256 << 10 };
enum { HANDSHAKES_MAX = 50, EVENTS_MAX = 1024, TIMEOUT_MS = 60000 };

struct client {
    int socket, is_publisher;
    char id[32], topic[32];
    uint64_t sent;
    // The acknowledgements that a publisher has received, or the messages that a subscriber has received.
    uint64_t received;
    size_t partial_bytes;
    uint8_t partial[PACKET_MAX];
};

static int port, topics, subscribers, qos, window, payload_bytes, poller, handshakes;
// The packets for the current client.
static uint8_t output[WINDOW_MAX * PACKET_MAX], *output_end = output;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void put(const void *bytes, size_t count) {
    memcpy(output_end, bytes, count);
    output_end += count;
}

static void put_u16(unsigned value) {
    put((uint8_t[]){value >> 8, value}, 2);
}

static void put_string(const char *text) {
    put_u16(strlen(text));
    put(text, strlen(text));
}

static void put_header(int first_byte, size_t remaining) {
    *output_end++ = first_byte;
    for (; remaining > 127; remaining >>= 7) *output_end++ = remaining | 128;
    *output_end++ = remaining;
}

static void flush(struct client *client) {
    ssize_t bytes = output_end - output;
    if (bytes && send(client->socket, output, bytes, MSG_NOSIGNAL) != bytes) err(1, "%s: send", client->id);
    output_end = output;
}

static void start_handshake(struct client *client) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    client->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (client->socket < 0 || connect(client->socket, (void *)&address, sizeof address)) err(1, "connect");
    setsockopt(client->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    // A reset at the end leaves no ports in TIME_WAIT for the next sample.
    setsockopt(client->socket, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger));
    epoll_ctl(poller, EPOLL_CTL_ADD, client->socket, &(struct epoll_event){EPOLLIN, {.ptr = client}});
    int level = 4, is_clean = client->is_publisher || qos == 0, keep_alive_s = 600;
    put_header(CONNECT, 12 + strlen(client->id));
    put_string("MQTT");
    put((uint8_t[]){level, is_clean << 1}, 2);
    put_u16(keep_alive_s);
    put_string(client->id);
    flush(client);
    handshakes++;
}

static void put_subscribe(struct client *client) {
    put_header(SUBSCRIBE, 8 + strlen(client->topic) + strlen(client->id));
    put_u16(1);
    put_string(client->topic);
    *output_end++ = qos;
    put_string(client->id);
    *output_end++ = qos;
}

static void handle_packet(struct client *client, int first_byte, const uint8_t *body, size_t bytes) {
    if (first_byte == (PUBLISH | qos << 1)) {
        const uint8_t *packet_id = body + 2 + body[1], *payload = packet_id + 2 * qos;
        if (body + bytes - payload != payload_bytes || memcmp(payload, &client->received, sizeof client->received))
            errx(1, "%s: message %ju is missing or damaged", client->id, (uintmax_t)client->received);
        client->received++;
        if (qos) {
            put_header(PUBACK, 2);
            put(packet_id, 2);
        }
    } else if (first_byte == PUBACK) {
        client->received++;
    } else if (first_byte == CONNACK && body[1] == 0) {
        if (client->is_publisher) handshakes--;
        else put_subscribe(client);
    } else if (first_byte == SUBACK && body[2] == qos && body[3] == qos) {
        handshakes--;
    } else {
        errx(1, "%s: unexpected packet %#x that ends with %#x", client->id, first_byte, body[bytes - 1]);
    }
}

static void receive(struct client *client) {
    static uint8_t input[PACKET_MAX + READ_BYTES];
    memcpy(input, client->partial, client->partial_bytes);
    ssize_t count = read(client->socket, input + client->partial_bytes, READ_BYTES);
    if (count <= 0) errx(1, "%s: the broker has closed the connection", client->id);
    const uint8_t *packet = input, *end = input + client->partial_bytes + count;
    // Every expected packet has at least four bytes, of which one or two are its length.
    while (end - packet >= 4) {
        int is_long = packet[1] >> 7;
        size_t bytes = (packet[1] & 127) | (is_long ? packet[2] << 7 : 0);
        const uint8_t *body = packet + 2 + is_long;
        if (bytes + 3 > PACKET_MAX) errx(1, "%s: unexpected packet of %zu bytes", client->id, bytes);
        if (bytes > (size_t)(end - body)) break;
        handle_packet(client, packet[0], body, bytes);
        packet = body + bytes;
    }
    client->partial_bytes = end - packet;
    memcpy(client->partial, packet, client->partial_bytes);
    flush(client);
}

static void poll_clients(void) {
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(poller, events, EVENTS_MAX, TIMEOUT_MS);
    if (count <= 0) errx(1, "the broker has stalled or has lost messages");
    for (int index = 0; index < count; index++) receive(events[index].data.ptr);
}

// Returns the number of messages that lack an acknowledgement or a delivery. The subscribers follow their publisher.
static int in_flight(const struct client *publisher) {
    uint64_t complete = qos ? publisher->received : publisher->sent;
    for (int index = 1; index <= subscribers; index++)
        if (publisher[index].received < complete) complete = publisher[index].received;
    return publisher->sent - complete;
}

// Sends up to `wanted` messages, as far as the window allows, and returns their number.
static int publish(struct client *publisher, int wanted) {
    static const uint8_t padding[PAYLOAD_MAX];
    int room = window - in_flight(publisher), count = wanted < room ? wanted : room;
    for (int index = 0; index < count; index++, publisher->sent++) {
        put_header(PUBLISH | qos << 1, 2 + strlen(publisher->topic) + 2 * qos + payload_bytes);
        put_string(publisher->topic);
        if (qos) put_u16(1 + publisher->sent % UINT16_MAX);
        put(&publisher->sent, sizeof publisher->sent);
        put(padding, payload_bytes - sizeof publisher->sent);
    }
    flush(publisher);
    return count;
}

// Handles packets until `due`.
static void poll_until(double due) {
    for (double left = due - now(); left > 0; left = due - now()) {
        fd_set readable;
        FD_ZERO(&readable);
        FD_SET(poller, &readable);
        struct timeval timeout = {left, (left - (long)left) * 1e6};
        if (select(poller + 1, &readable, NULL, NULL, &timeout) > 0) poll_clients();
    }
}

static void report(double started, uint64_t deliveries) {
    printf("{\"seconds\": %f, \"deliveries\": %ju}\n", now() - started, (uintmax_t)deliveries);
    fflush(stdout);
    getchar();
}

int main(int argc, char **argv) {
    if (argc != 8 && argc != 9)
        errx(2, "usage: mqtt_load PORT TOPICS SUBSCRIBERS QOS WINDOW PAYLOAD_BYTES SECONDS [RATE]");
    int *options[] = {&port, &topics, &subscribers, &qos, &window, &payload_bytes};
    for (int index = 0; index < 6; index++) *options[index] = atoi(argv[1 + index]);
    if (qos > 1 || window > WINDOW_MAX || payload_bytes < 8 || payload_bytes > PAYLOAD_MAX)
        errx(2, "the limits are QoS 1, a window of %d, and payloads of 8 to %d bytes", WINDOW_MAX, PAYLOAD_MAX);
    int stride = 1 + subscribers, count = topics * stride;
    struct client *clients = calloc(count, sizeof *clients);
    poller = epoll_create1(0);
    if (!clients || poller < 0) err(1, "setup");

    double started = now(), seconds = atof(argv[7]), rate = argc > 8 ? atof(argv[8]) : 0;
    for (int index = 0; index < count; index++) {
        struct client *client = &clients[index];
        client->is_publisher = index % stride == 0;
        snprintf(client->id, sizeof client->id, "load-%d-%d", getpid(), index);
        snprintf(client->topic, sizeof client->topic, "load/%d/%d", getpid(), index / stride);
        start_handshake(client);
        while (handshakes == HANDSHAKES_MAX) poll_clients();
    }
    while (handshakes) poll_clients();
    report(started, 0);

    double due = started = now();
    do {
        if (rate) {
            poll_until(due -= log(1 - drand48()) / rate);
            while (!publish(&clients[lrand48() % topics * stride], 1)) poll_clients();
        } else {
            for (int index = 0; index < count; index += stride) publish(&clients[index], window);
            poll_clients();
        }
    } while (now() - started < seconds);
    uint64_t deliveries = 0;
    for (int index = 0; index < count; index += stride) {
        while (in_flight(&clients[index])) poll_clients();
        deliveries += clients[index].sent * subscribers;
    }
    report(started, deliveries);
}
