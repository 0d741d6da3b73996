// A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//
//   apt install cppzmq-dev && c++ -std=c++17 client.cpp -lzmq -o client
//
// SERVERS is HOST:PORT[,HOST:PORT...]. If the cluster has keys, set ZBROKER_KEY to the path of a key file.
#include <fstream>
#include <iostream>
#include <random>
#include <sstream>
#include <thread>
#include <zmq_addon.hpp>

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;
using Strings = std::vector<std::string>;

const char* usage = R"(usage: client write SERVERS TOPIC              writes lines of "KEY VALUE" exactly once
       client read SERVERS TOPIC [OPTION...]   prints records in that form
       client recent SERVERS TOPIC             prints the last ten minutes
       client add SERVERS TABLE KEY NUMBER     adds to a setting
       client work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones)";

Strings split(const std::string& text, char separator) {
    Strings parts;
    std::istringstream stream(text);
    for (std::string part; std::getline(stream, part, separator);) parts.push_back(part);
    return parts;
}

// Returns a key from a key file. During a rotation, "cluster" has several keys, and any may be the right one.
std::string read_key(const std::string& path, const std::string& name) {
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
        Strings parts = split(line, '"');
        size_t count = parts.size() / 2;
        if (line.find(name + ":") == 0 && count) return parts[std::random_device()() % count * 2 + 1];
    }
    throw std::runtime_error("cannot read the key file " + path);
}

class Client {
public:
    explicit Client(const Strings& servers) {
        for (const auto& server : servers) nodes.push_back(connect(server));
    }

    // Repeats a request until a node answers. Returns the token, followed by the results.
    Strings ask(const Strings& request) {
        for (;; turn++) {
            Node& node = nodes[turn % nodes.size()];
            zmq::multipart_t message;
            for (const auto& frame : request) message.addstr(frame);
            bool is_sent = message.send(node.socket, ZMQ_DONTWAIT);  // fails if the socket is not connected
            for (int i = 0; is_sent && i < 150; i++)                 // wait for a reply, a hang-up, or 3 s
                if (node.has(ZMQ_POLLIN, 20ms) || !node.has(ZMQ_POLLOUT, 0ms)) break;
            if (is_sent && message.recv(node.socket, ZMQ_DONTWAIT)) {
                Strings reply;
                for (const auto& frame : message) reply.push_back(frame.to_string());
                if (reply[0] == "ok") return Strings(reply.begin() + 1, reply.end());
                if (reply[0] == "error") throw std::runtime_error(reply.at(2));
                std::cerr << node.server << ' ' << reply.at(reply[0] == "warning" ? 3 : 2) << '\n';
                if (reply[0] == "warning") return {reply[1]};
            } else if (is_sent || Clock::now() > node.created_at + 3s) {  // a socket with an old key never connects
                std::cerr << node.server << " does not answer; if it is up, check ZBROKER_KEY and see its log\n";
                node = connect(node.server);
                if (is_sent) continue;
            }
            std::this_thread::sleep_for(100ms);
        }
    }

private:
    struct Node {
        std::string server;
        zmq::socket_t socket;
        Clock::time_point created_at;

        bool has(short event, std::chrono::milliseconds timeout) {
            zmq::pollitem_t item{socket.handle(), 0, event, 0};
            return zmq::poll(&item, 1, timeout);
        }
    };

    // Returns a node whose socket is writable only while it is connected.
    Node connect(const std::string& server) {
        zmq::socket_t socket(context, zmq::socket_type::req);
        socket.set(zmq::sockopt::linger, 0);
        socket.set(zmq::sockopt::immediate, true);
        socket.set(zmq::sockopt::req_relaxed, true);
        if (const char* path = std::getenv("ZBROKER_KEY"); path && *path) {
            socket.set(zmq::sockopt::curve_serverkey, read_key(path, "cluster"));
            socket.set(zmq::sockopt::curve_publickey, read_key(path, "public"));
            socket.set(zmq::sockopt::curve_secretkey, read_key(path, "secret"));
        }
        socket.connect("tcp://" + server);
        return {server, std::move(socket), Clock::now()};
    }

    zmq::context_t context;
    std::vector<Node> nodes;
    size_t turn = 0;
};

void print(const std::string& key, const std::string& value) {
    if (!(std::cout << key << ' ' << value << std::endl)) throw std::runtime_error("cannot print");
}

void write_lines(Client& client, const std::string& topic) {
    std::string ticket = client.ask({"ticket", topic})[0];
    for (std::string line; std::getline(std::cin, line);) {
        std::string key = line.substr(0, line.find(' '));
        std::string value = line.erase(0, key.size() + 1);
        ticket = client.ask({"produce", ticket, key, value})[0];
    }
}

void print_records(Client& client, const Strings& consume) {
    for (Strings reply = client.ask(consume); !reply[0].empty();) {
        reply = client.ask({"fetch", reply[0]});  // commits the previous records
        for (size_t i = 1; i < reply.size(); i += 3) print(reply[i + 1], reply[i + 2]);
    }
}

void add(Client& client, const std::string& table, const std::string& key, long long number) {
    std::string sum;
    for (Strings reply = client.ask({"ticket", table}); reply.size() == 1;) {
        Strings found = client.ask({"get", table, key});  // the revision, and the value if there is one
        sum = std::to_string((found.size() > 1 ? std::stoll(found[1]) : 0) + number);
        reply = client.ask({"put", reply[0], key, found[0], sum});  // stores only if the key is unchanged
    }
    std::cout << sum << '\n';
}

void work(Client& client, const Strings& consume) {
    for (Strings reply = client.ask(consume); !reply[0].empty();) {
        reply = client.ask({"fetch", reply[0]});  // finishes the previous job
        if (reply.size() == 1) continue;
        print(reply[2], reply[3]);
        if (reply[3].empty()) reply = client.ask({"reject", reply[0], "error=the job is empty"});
    }
}

int main(int argc, char** argv) try {
    if (argc < 4 || !*argv[2]) throw std::runtime_error(usage);
    std::string mode = argv[1], topic = argv[3];
    Client client(split(argv[2], ','));
    Strings consume{"consume"};
    consume.insert(consume.end(), argv + 3, argv + argc);
    if (mode == "write") write_lines(client, topic);
    else if (mode == "read") print_records(client, consume);
    else if (mode == "recent") print_records(client, {"consume", topic, "from=-10m", "until=latest"});
    else if (mode == "add" && argc == 6) add(client, topic, argv[4], std::stoll(argv[5]));
    else if (mode == "work" && argc > 4) work(client, consume);
    else throw std::runtime_error(usage);
    return 0;
} catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
}
