// Sends 100-byte messages from one thread to another, through a Kafka topic or through a libzmq proxy.
//
//   pubsub proxy FRONTEND BACKEND
//   pubsub zmq   FRONTEND BACKEND SECONDS PACK
//   pubsub kafka BOOTSTRAP TOPIC  SECONDS PACK
//
// PACK is the number of messages in one record or frame. Prints the number of received messages and the elapsed
// seconds. The sender stays at most WINDOW messages ahead of the receiver, so that neither system has to drop any,
// and the receiver fails if a sequence number is missing.

#include <librdkafka/rdkafka.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#include <zmq.h>

enum { MESSAGE_BYTES = 100, WINDOW = 50000, STEP = 1000 };

static long pack;
static atomic_long received;
static void *publisher, *subscriber;
static rd_kafka_topic_t *produced_topic, *consumed_topic;

static void require(int condition, const char *problem) {
    if (!condition) {
        fprintf(stderr, "pubsub: %s\n", problem);
        _exit(1);
    }
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void count(const void *payload, size_t bytes) {
    long expected = atomic_load_explicit(&received, memory_order_relaxed);
    require(bytes == (size_t)pack * MESSAGE_BYTES && !memcmp(payload, &expected, sizeof expected), "lost a message");
    atomic_store_explicit(&received, expected + pack, memory_order_relaxed);
}

static void count_record(rd_kafka_message_t *record, void *unused) {
    if (record->err) require(0, rd_kafka_message_errstr(record));
    count(record->payload, record->len);
}

static void *receive(void *unused) {
    while (consumed_topic) rd_kafka_consume_callback(consumed_topic, 0, 100, count_record, NULL);
    zmq_msg_t frame;
    zmq_msg_init(&frame);
    while (zmq_msg_recv(&frame, subscriber, 0) >= 0) count(zmq_msg_data(&frame), zmq_msg_size(&frame));
    return NULL;
}

// Sends the STEP messages from sequence number `first` on.
static void send_step(long first) {
    static char payloads[STEP * MESSAGE_BYTES];
    static rd_kafka_message_t records[STEP];
    int frames = STEP / pack, bytes = pack * MESSAGE_BYTES;
    for (int index = 0; index < frames; index++, first += pack) {
        char *payload = memcpy(payloads + index * bytes, &first, sizeof first);
        if (publisher) require(zmq_send(publisher, payload, bytes, 0) == bytes, "cannot send");
        else records[index] = (rd_kafka_message_t){.payload = payload, .len = bytes};
    }
    if (produced_topic) {
        int accepted = rd_kafka_produce_batch(produced_topic, 0, RD_KAFKA_MSG_F_COPY, records, frames);
        require(accepted == frames, "cannot produce");
    }
}

static void *open_socket(void *context, int type, int (*attach)(void *, const char *), const char *address) {
    void *socket = zmq_socket(context, type);
    int unlimited = 0;
    zmq_setsockopt(socket, ZMQ_SNDHWM, &unlimited, sizeof unlimited);
    zmq_setsockopt(socket, ZMQ_RCVHWM, &unlimited, sizeof unlimited);
    require(attach(socket, address) == 0, "cannot bind or connect");
    return socket;
}

static rd_kafka_topic_t *open_topic(rd_kafka_type_t type, const char *bootstrap, const char *name) {
    char error[256];
    rd_kafka_conf_t *config = rd_kafka_conf_new();
    rd_kafka_conf_set(config, "bootstrap.servers", bootstrap, error, sizeof error);
    // libzmq always disables Nagle's algorithm.
    rd_kafka_conf_set(config, "socket.nagle.disable", "true", error, sizeof error);
    rd_kafka_t *client = rd_kafka_new(type, config, error, sizeof error);
    require(client != NULL, error);
    return rd_kafka_topic_new(client, name, NULL);
}

static void wait_for_receiver(long messages) {
    for (double started = now(); received < messages; usleep(500)) {
        require(now() - started < 30, "the receiver has stalled");
    }
}

int main(int argc, char **argv) {
    if (argc == 4 && !strcmp(argv[1], "proxy")) {
        void *context = zmq_ctx_new(), *frontend = open_socket(context, ZMQ_XSUB, zmq_bind, argv[2]);
        return zmq_proxy(frontend, open_socket(context, ZMQ_XPUB, zmq_bind, argv[3]), NULL);
    }
    require(argc == 6, "expected five arguments; see the top of pubsub.c");
    pack = atol(argv[5]);
    require(pack > 0 && STEP % pack == 0, "PACK must divide 1000");
    if (!strcmp(argv[1], "zmq")) {
        publisher = open_socket(zmq_ctx_new(), ZMQ_XPUB, zmq_connect, argv[2]);
        subscriber = open_socket(zmq_ctx_new(), ZMQ_SUB, zmq_connect, argv[3]);
        zmq_setsockopt(subscriber, ZMQ_SUBSCRIBE, "", 0);
        char subscription;
        zmq_recv(publisher, &subscription, 1, 0);
    } else {
        produced_topic = open_topic(RD_KAFKA_PRODUCER, argv[2], argv[3]);
        consumed_topic = open_topic(RD_KAFKA_CONSUMER, argv[2], argv[3]);
        require(rd_kafka_consume_start(consumed_topic, 0, 0) == 0, "cannot consume");
    }
    pthread_t receiver;
    pthread_create(&receiver, NULL, receive, NULL);
    // The first step sets up the connections, and is not measured.
    send_step(0);
    wait_for_receiver(STEP);
    long sent = STEP;
    double started = now();
    for (double end = started + atof(argv[4]); now() < end; sent += STEP) {
        wait_for_receiver(sent - WINDOW);
        send_step(sent);
    }
    wait_for_receiver(sent);
    printf("%ld %f\n", received - STEP, now() - started);
    fflush(stdout);
    _exit(0);
}
