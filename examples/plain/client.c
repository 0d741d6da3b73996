// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   apt install libzmq3-dev && cc client.c -lzmq -o client
//   ./client write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
#include <err.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <zmq.h>

static void *context, *sock;
static char *servers[64];
static unsigned server_count, turn;
static zmq_msg_t frame;  // the frame that was received last
static char *token;      // the latest ticket or cursor

// Sets a CURVE option from a key file. During a rotation, "cluster" has several keys, which take turns.
static void set_key(int option, const char *path, const char *name) {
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
    if (!count || zmq_setsockopt(sock, option, keys[turn / server_count % count], 41)) errx(1, "bad key in %s", path);
}

static void connect_to(const char *server) {
    sock = zmq_socket(context, ZMQ_REQ);
    zmq_setsockopt(sock, ZMQ_LINGER, &(int){0}, sizeof(int));
    zmq_setsockopt(sock, ZMQ_RCVTIMEO, &(int){3000}, sizeof(int));
    const char *path = getenv("ZBROKER_KEY");
    if (path && *path) {
        set_key(ZMQ_CURVE_SERVERKEY, path, "cluster:");
        set_key(ZMQ_CURVE_PUBLICKEY, path, "public:");
        set_key(ZMQ_CURVE_SECRETKEY, path, "secret:");
    }
    char endpoint[300];
    snprintf(endpoint, sizeof endpoint, "tcp://%s", server);
    if (zmq_connect(sock, endpoint)) errx(1, "%s is not HOST:PORT", server);
}

// Receives the reply's next frame. Returns 0 if the reply has ended.
static int next_frame(void) {
    if (!zmq_msg_more(&frame)) return 0;
    while (zmq_msg_recv(&frame, sock, 0) < 0)
        if (errno != EINTR) err(1, "cannot receive");
    return 1;
}

static void print_next_frame(FILE *stream, const char *end) {
    next_frame();
    fwrite(zmq_msg_data(&frame), 1, zmq_msg_size(&frame), stream);
    fputs(end, stream);
}

// Repeats a request until a node answers, and updates `token`. `next_frame` then yields the results.
static void ask(char **request) {
    while (next_frame()) continue;
    for (;; turn++) {
        const char *server = servers[turn % server_count];
        if (!sock) connect_to(server);
        for (char **part = request; *part; part++)
            if (zmq_send(sock, *part, strlen(*part), part[1] ? ZMQ_SNDMORE : 0) < 0) err(1, "cannot send");
        char status[8] = "";
        if (zmq_recv(sock, status, sizeof status - 1, 0) < 0 || zmq_msg_recv(&frame, sock, 0) < 0) {
            warnx("%s: no answer; trying again", server);
        } else if (!strcmp(status, "again")) {
            print_next_frame(stderr, "; trying again\n");
        } else if (!strcmp(status, "error")) {
            print_next_frame(stderr, "\n");
            exit(1);
        } else {
            free(token);
            token = strndup(zmq_msg_data(&frame), zmq_msg_size(&frame));
            if (!strcmp(status, "warning") && next_frame()) print_next_frame(stderr, "\n");
            return;
        }
        zmq_close(sock);
        sock = NULL;
        usleep(100000);
    }
}

int main(int argc, char **argv) {
    if (argc < 4 || (strcmp(argv[1], "write") && strcmp(argv[1], "read")))
        errx(1, "usage: client write|read SERVERS TOPIC [OPTION...]");
    while (argv[2] && server_count < 64) servers[server_count++] = strsep(&argv[2], ",");
    context = zmq_ctx_new();
    zmq_msg_init(&frame);
    if (!strcmp(argv[1], "write")) {
        ask((char *[]){"ticket", argv[3], NULL});
        char *line = NULL;
        for (size_t capacity = 0; getline(&line, &capacity, stdin) > 0;) {
            line[strcspn(line, "\n")] = '\0';
            char *value = line;
            char *key = strsep(&value, " ");
            ask((char *[]){"produce", token, key, value ? value : "", NULL});
        }
        free(line);
        return 0;
    }
    argv[2] = "consume";  // the topic and the options follow
    ask(argv + 2);
    while (!fflush(stdout) && !ferror(stdout)) {
        ask((char *[]){"fetch", token, NULL});  // commits the previous records
        while (next_frame()) {                  // "PARTITION OFFSET TIMESTAMP"
            print_next_frame(stdout, " ");
            print_next_frame(stdout, "\n");
        }
    }
    err(1, "cannot print the records");
}
