// A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//
//   apt install libzmq3-dev && cc client.c -lzmq -o client
//
// SERVERS is HOST:PORT[,HOST:PORT...]. If the cluster has keys, set ZBROKER_KEY to the path of a key file.
#include <err.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#include <zmq.h>

static const char *usage =
    "usage: client write SERVERS TOPIC              writes lines of \"KEY VALUE\" exactly once\n"
    "       client read SERVERS TOPIC [OPTION...]   prints records in that form\n"
    "       client recent SERVERS TOPIC             prints the last ten minutes\n"
    "       client add SERVERS TABLE KEY NUMBER     adds to a setting\n"
    "       client work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones";

static struct node { char *server; void *socket; time_t created_at; } nodes[64], *node = nodes;
static unsigned node_count;
static void *context;
static zmq_msg_t frame;  // the frame that was received last
static char *token;      // the last reply's ticket, cursor or revision

// Sets a CURVE option from a key file. During a rotation, "cluster" has several keys, and any may be the right one.
static void set_key(void *socket, int option, const char *path, const char *name) {
    FILE *file = fopen(path, "r");
    if (!file) err(1, "%s", path);
    char line[1024], *keys[16];
    unsigned count = 0;
    while (!count && fgets(line, sizeof line, file)) {
        if (strncmp(line, name, strlen(name))) continue;
        for (char *part = strtok(line, "\""); part && count < 16; part = strtok(NULL, "\""))
            if (strlen(part) == 40) keys[count++] = part;
    }
    fclose(file);
    if (!count || zmq_setsockopt(socket, option, keys[rand() % count], 41)) errx(1, "bad key in %s", path);
}

// Returns a node whose socket is writable only while it is connected.
static struct node connect_to(char *server) {
    void *socket = zmq_socket(context, ZMQ_REQ);
    zmq_setsockopt(socket, ZMQ_LINGER, &(int){0}, sizeof(int));
    zmq_setsockopt(socket, ZMQ_IMMEDIATE, &(int){1}, sizeof(int));
    zmq_setsockopt(socket, ZMQ_REQ_RELAXED, &(int){1}, sizeof(int));
    const char *path = getenv("ZBROKER_KEY");
    if (path && *path) {
        set_key(socket, ZMQ_CURVE_SERVERKEY, path, "cluster:");
        set_key(socket, ZMQ_CURVE_PUBLICKEY, path, "public:");
        set_key(socket, ZMQ_CURVE_SECRETKEY, path, "secret:");
    }
    char endpoint[300];
    snprintf(endpoint, sizeof endpoint, "tcp://%s", server);
    if (zmq_connect(socket, endpoint)) errx(1, "%s is not HOST:PORT", server);
    return (struct node){server, socket, time(NULL)};
}

// Returns whether the current node's socket has an event, or gets it within `ms`.
static int has(short event, long ms) { return zmq_poll(&(zmq_pollitem_t){node->socket, 0, event, 0}, 1, ms) > 0; }

static void receive(void) {
    while (zmq_msg_recv(&frame, node->socket, 0) < 0)
        if (errno != EINTR) err(1, "cannot receive");
}

// Receives the reply's next frame. Returns 0 if the reply has ended.
static int next_frame(void) {
    if (!zmq_msg_more(&frame)) return 0;
    receive();
    return 1;
}

static char *copy_frame(void) { return strndup(zmq_msg_data(&frame), zmq_msg_size(&frame)); }

static void print_next_frame(FILE *stream, const char *end) {
    next_frame();
    fwrite(zmq_msg_data(&frame), 1, zmq_msg_size(&frame), stream);
    if (fputs(end, stream) < 0 || fflush(stream)) err(1, "cannot print");
}

// Repeats a request until a node answers, and sets `token`. `next_frame` then yields the results.
static void ask(char **request) {
    while (next_frame()) continue;
    for (;; node = nodes + (node - nodes + 1) % node_count) {
        int is_sent = 1;  // fails if the socket is not connected
        for (char **part = request; *part && is_sent; part++)
            is_sent = zmq_send(node->socket, *part, strlen(*part), ZMQ_DONTWAIT | (part[1] ? ZMQ_SNDMORE : 0)) >= 0;
        for (int i = 0; is_sent && i < 150; i++)  // wait for a reply, a hang-up, or 3 s
            if (has(ZMQ_POLLIN, 20) || !has(ZMQ_POLLOUT, 0)) break;
        if (is_sent && has(ZMQ_POLLIN, 0)) {
            receive();
            char status = *(char *)zmq_msg_data(&frame);  // of "ok", "warning", "again" or "error"
            if (status == 'o' || status == 'w') {
                free(token);
                token = next_frame() ? copy_frame() : strdup("");
            }
            if (status == 'o') return;
            fprintf(stderr, "%s ", node->server);
            next_frame();  // the code
            print_next_frame(stderr, "\n");
            if (status == 'e') exit(1);
            while (next_frame()) continue;
            if (status == 'w') return;
        } else if (is_sent || time(NULL) > node->created_at + 3) {  // a socket with an old key never connects
            fprintf(stderr, "%s does not answer; if it is up, check ZBROKER_KEY and see its log\n", node->server);
            zmq_close(node->socket);
            *node = connect_to(node->server);
            if (is_sent) continue;
        }
        usleep(100000);
    }
}

static void write_lines(char *topic) {
    ask((char *[]){"ticket", topic, NULL});
    char *line = NULL;
    for (size_t capacity = 0; getline(&line, &capacity, stdin) > 0;) {
        line[strcspn(line, "\n")] = '\0';
        char *value = line;
        char *key = strsep(&value, " ");
        ask((char *[]){"produce", token, key, value ? value : "", NULL});
    }
    free(line);
}

static void print_records(char **consume) {
    for (ask(consume); *token;) {
        ask((char *[]){"fetch", token, NULL});  // commits the previous records
        while (next_frame()) {                  // "PARTITION OFFSET TIMESTAMP"
            print_next_frame(stdout, " ");
            print_next_frame(stdout, "\n");
        }
    }
}

static void add(char *table, char *key, long long number) {
    char sum[24];
    ask((char *[]){"ticket", table, NULL});
    do {
        char *ticket = strdup(token);
        ask((char *[]){"get", table, key, NULL});
        char *value = next_frame() ? copy_frame() : strdup("0"), *end;
        snprintf(sum, sizeof sum, "%lld", strtoll(value, &end, 10) + number);
        if (*end) errx(1, "%s is not a whole number", value);
        ask((char *[]){"put", ticket, key, token, sum, NULL});  // stores only if the key is unchanged
        free(ticket);
        free(value);
    } while (!next_frame());
    puts(sum);
}

static void work(char **consume) {
    for (ask(consume); *token;) {
        ask((char *[]){"fetch", token, NULL});  // finishes the previous job
        if (!next_frame()) continue;            // "PARTITION OFFSET TIMESTAMP attempt=N"
        print_next_frame(stdout, " ");
        print_next_frame(stdout, "\n");
        if (!zmq_msg_size(&frame)) ask((char *[]){"reject", token, "error=the job is empty", NULL});
    }
}

int main(int argc, char **argv) {
    if (argc < 4) errx(1, "\n%s", usage);
    context = zmq_ctx_new();
    zmq_msg_init(&frame);
    srand(getpid());
    while (argv[2] && node_count < 64) nodes[node_count++] = connect_to(strsep(&argv[2], ","));
    char *mode = argv[1], *topic = argv[3];
    argv[2] = "consume";  // the topic and the options follow
    if (!strcmp(mode, "write")) write_lines(topic);
    else if (!strcmp(mode, "read")) print_records(argv + 2);
    else if (!strcmp(mode, "recent")) print_records((char *[]){"consume", topic, "from=-10m", "until=latest", NULL});
    else if (!strcmp(mode, "add") && argc == 6) add(topic, argv[4], atoll(argv[5]));
    else if (!strcmp(mode, "work") && argc > 4) work(argv + 2);
    else errx(1, "\n%s", usage);
}
