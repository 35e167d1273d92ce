/* An AMQP 1.0 publisher and consumer on Qpid Proton's engine, each with its own connection, in one thread.
 *
 *   amqp10_load PUBLISHER_PORT CONSUMER_PORT ADDRESS IN_FLIGHT RATE SECONDS
 *
 * Messages are durable, have a body of 1 KiB, and are unsettled in both directions. A RATE of 0 is unlimited. The
 * program prints one line per second in PerfTest's format. It fails unless every message is accepted and the consumer
 * receives them without gaps. To save CPU time, it changes only the number and time in an encoded message.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <proton/connection_driver.h>
#include <proton/engine.h>
#include <proton/message.h>
#include <proton/sasl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { BODY_BYTES = 1024, CREDIT = 500, SAMPLES_MAX = 1 << 16, SOCKET_BYTES = 256 << 10, SECOND_US = 1000000 };
/* The number of messages by which the publisher may be ahead of the consumer. */
enum { LAG_MAX = 5000 };

/* The start of each body. */
struct stamp {
    int64_t number, time_us;
};

/* Proton's own buffers are small, so these save system calls. */
struct client {
    pn_connection_driver_t driver;
    pn_link_t *link;
    int socket;
    size_t unsent_bytes;
    char unsent[SOCKET_BYTES];
};

static struct client publisher, consumer;
static int64_t sent, confirmed, received, sample_interval, latencies_us[SAMPLES_MAX];
static size_t samples;

static void fail(const char *what, const char *cause) {
    fprintf(stderr, "%s: %s\n", what, cause ? cause : "no reason given");
    exit(1);
}

static int64_t now_us(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND_US + time.tv_nsec / 1000;
}

static void attach(struct client *client, int port, const char *address) {
    struct sockaddr_in peer = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    client->socket = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(client->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (connect(client->socket, (struct sockaddr *)&peer, sizeof peer)) fail("cannot connect", strerror(errno));
    pn_connection_driver_init(&client->driver, NULL, NULL);
    pn_sasl_allowed_mechs(pn_sasl(client->driver.transport), "ANONYMOUS");
    bool sends = client == &publisher;
    pn_connection_set_container(client->driver.connection, sends ? "publisher" : "consumer");
    pn_connection_set_hostname(client->driver.connection, "localhost");
    pn_connection_open(client->driver.connection);
    pn_session_t *session = pn_session(client->driver.connection);
    pn_session_open(session);
    client->link = (sends ? pn_sender : pn_receiver)(session, "load");
    pn_terminus_set_address((sends ? pn_link_target : pn_link_source)(client->link), address);
    pn_link_set_snd_settle_mode(client->link, PN_SND_UNSETTLED);
    pn_link_open(client->link);
}

static void publish(int64_t time_us) {
    static char encoded[2 * BODY_BYTES], body[BODY_BYTES];
    static size_t bytes;
    if (!bytes) {
        pn_message_t *message = pn_message();
        pn_message_set_durable(message, true);
        pn_message_set_inferred(message, true);
        pn_data_put_binary(pn_message_body(message), pn_bytes(sizeof body, body));
        bytes = sizeof encoded;
        pn_message_encode(message, encoded, &bytes);
        pn_message_free(message);
    }
    struct stamp stamp = {sent++, time_us};
    memcpy(encoded + bytes - BODY_BYTES, &stamp, sizeof stamp);
    pn_delivery(publisher.link, pn_dtag((char *)&stamp.number, sizeof stamp.number));
    pn_link_send(publisher.link, encoded, bytes);
    pn_link_advance(publisher.link);
}

static void consume(pn_delivery_t *delivery) {
    char encoded[4 * BODY_BYTES];
    struct stamp stamp;
    ssize_t bytes = pn_link_recv(consumer.link, encoded, sizeof encoded);
    if (bytes < BODY_BYTES) fail("wrong message", "it is too short");
    memcpy(&stamp, encoded + bytes - BODY_BYTES, sizeof stamp);
    if (stamp.number != received++) fail("wrong message", "it is out of order");
    if (received % sample_interval == 0 && samples < SAMPLES_MAX) latencies_us[samples++] = now_us() - stamp.time_us;
    pn_delivery_update(delivery, PN_ACCEPTED);
    pn_delivery_settle(delivery);
}

static void handle_events(struct client *client) {
    for (pn_event_t *event; (event = pn_connection_driver_next_event(&client->driver));) {
        pn_event_type_t type = pn_event_type(event);
        if (type == PN_DELIVERY) {
            pn_delivery_t *delivery = pn_event_delivery(event);
            if (client == &consumer) {
                if (pn_delivery_readable(delivery) && !pn_delivery_partial(delivery)) consume(delivery);
            } else if (pn_delivery_settled(delivery)) {
                uint64_t outcome = pn_delivery_remote_state(delivery);
                if (outcome != PN_ACCEPTED) fail("a message was not accepted", pn_disposition_type_name(outcome));
                pn_delivery_settle(delivery);
                confirmed++;
            }
        } else if (type == PN_LINK_REMOTE_CLOSE || type == PN_SESSION_REMOTE_CLOSE ||
                   type == PN_CONNECTION_REMOTE_CLOSE || type == PN_TRANSPORT_ERROR) {
            pn_condition_t *condition = pn_event_condition(event);
            fail(pn_event_type_name(type), condition ? pn_condition_get_description(condition) : NULL);
        }
    }
}

static void read_socket(struct client *client) {
    static char input[SOCKET_BYTES];
    ssize_t bytes = recv(client->socket, input, sizeof input, 0);
    if (bytes <= 0) fail("cannot read", bytes ? strerror(errno) : "the broker has closed the connection");
    for (ssize_t start = 0, taken; start < bytes; start += taken) {
        taken = pn_transport_push(client->driver.transport, input + start, bytes - start);
        handle_events(client);
        if (taken <= 0) fail("cannot read", "Proton accepts no input");
    }
}

/* Sends as much as the socket accepts, and returns the events to wait for. */
static struct pollfd write_socket(struct client *client) {
    handle_events(client);
    for (;;) {
        ssize_t room = SOCKET_BYTES - client->unsent_bytes;
        ssize_t bytes = pn_transport_peek(client->driver.transport, client->unsent + client->unsent_bytes, room);
        if (bytes > 0) {
            pn_transport_pop(client->driver.transport, bytes);
            client->unsent_bytes += bytes;
            continue;
        }
        if (!client->unsent_bytes) return (struct pollfd){client->socket, POLLIN, 0};
        bytes = send(client->socket, client->unsent, client->unsent_bytes, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (bytes < 0 && errno == EAGAIN) return (struct pollfd){client->socket, POLLIN | POLLOUT, 0};
        if (bytes < 0) fail("cannot write", strerror(errno));
        client->unsent_bytes -= bytes;
        memmove(client->unsent, client->unsent + bytes, client->unsent_bytes);
    }
}

static int compare(const void *left, const void *right) {
    int64_t difference = *(const int64_t *)left - *(const int64_t *)right;
    return (difference > 0) - (difference < 0);
}

static void report(int64_t elapsed_us) {
    static int64_t last_us, last_confirmed, last_received;
    double seconds = (double)(elapsed_us - last_us) / SECOND_US;
    printf("time %.3f s, confirmed: %.1f msg/s, received: %.1f msg/s", (double)elapsed_us / SECOND_US,
           (confirmed - last_confirmed) / seconds, (received - last_received) / seconds);
    qsort(latencies_us, samples, sizeof *latencies_us, compare);
    const int percentiles[] = {0, 50, 75, 95, 99};
    for (int i = 0; samples && i < 5; i++)
        printf("%s%ld", i ? "/" : ", consumer latency: ", (long)latencies_us[samples * percentiles[i] / 100]);
    puts("");
    fflush(stdout);
    last_us = elapsed_us, last_confirmed = confirmed, last_received = received, samples = 0;
}

int main(int argc, char **argv) {
    if (argc != 7) fail("usage", "amqp10_load PUBLISHER_PORT CONSUMER_PORT ADDRESS IN_FLIGHT RATE SECONDS");
    int64_t in_flight = atol(argv[4]), rate = atol(argv[5]), seconds = atol(argv[6]);
    sample_interval = rate || in_flight == 1 ? 1 : 7;
    attach(&publisher, atoi(argv[1]), argv[3]);
    attach(&consumer, atoi(argv[2]), argv[3]);
    for (int64_t start_us = now_us(), second = 1; second <= seconds;) {
        int64_t time_us = now_us(), wake_us = start_us + second * SECOND_US;
        if (time_us >= wake_us) {
            report(time_us - start_us);
            second = (time_us - start_us) / SECOND_US + 1;
            continue;
        }
        while (sent - confirmed < in_flight && sent - received < LAG_MAX && pn_link_credit(publisher.link) > 0) {
            /* At a fixed rate, latency counts from the scheduled time, so it includes any wait for credit. */
            int64_t due_us = rate ? start_us + sent * SECOND_US / rate : time_us;
            if (due_us > time_us) {
                wake_us = due_us;
                break;
            }
            publish(due_us);
        }
        int credit = pn_link_credit(consumer.link);
        if (credit <= CREDIT / 2) pn_link_flow(consumer.link, CREDIT - credit);
        struct pollfd sockets[] = {write_socket(&consumer), write_socket(&publisher)};
        int64_t wait_us = wake_us - time_us;
        ppoll(sockets, 2, &(struct timespec){wait_us / SECOND_US, wait_us % SECOND_US * 1000}, NULL);
        if (sockets[0].revents & ~POLLOUT) read_socket(&consumer);
        if (sockets[1].revents & ~POLLOUT) read_socket(&publisher);
    }
}
