// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   apt install cppzmq-dev && c++ -std=c++17 client.cpp -lzmq -o client
//   ./client write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
#include <fstream>
#include <iostream>
#include <sstream>
#include <thread>
#include <zmq_addon.hpp>

using Strings = std::vector<std::string>;

Strings split(const std::string& text, char separator) {
    Strings parts;
    std::istringstream stream(text);
    for (std::string part; std::getline(stream, part, separator);) parts.push_back(part);
    return parts;
}

// Returns a key from a key file. During a rotation, "cluster" has several keys, which take turns.
std::string read_key(const std::string& path, const std::string& name, size_t round = 0) {
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
        Strings parts = split(line, '"');
        if (line.find(name + ":") == 0 && parts.size() > 1) return parts[round % (parts.size() / 2) * 2 + 1];
    }
    throw std::runtime_error("cannot read the key file " + path);
}

class Client {
public:
    explicit Client(Strings servers) : servers(std::move(servers)) {}

    // Repeats a request until a node answers. Returns the ticket or cursor, followed by the results.
    Strings ask(const Strings& request) {
        for (;; turn++) {
            const std::string& server = servers[turn % servers.size()];
            if (!socket) connect(server);
            zmq::multipart_t message;
            for (const auto& frame : request) message.addstr(frame);
            message.send(socket);
            message.recv(socket);
            Strings reply;
            for (const auto& frame : message) reply.push_back(frame.to_string());
            if (reply.empty()) reply = {"again", "", "no answer"};
            if (reply[0] == "ok") return Strings(reply.begin() + 1, reply.end());
            if (reply[0] == "error") throw std::runtime_error(reply.at(2));
            if (reply[0] == "warning") {
                std::cerr << reply.at(3) << '\n';
                return {reply[1]};
            }
            std::cerr << server << ": " << reply.at(2) << "; trying again\n";
            socket.close();
            std::this_thread::sleep_for(std::chrono::milliseconds(100));
        }
    }

private:
    void connect(const std::string& server) {
        socket = zmq::socket_t(context, zmq::socket_type::req);
        socket.set(zmq::sockopt::linger, 0);
        socket.set(zmq::sockopt::rcvtimeo, 3000);
        if (const char* path = std::getenv("ZBROKER_KEY"); path && *path) {
            socket.set(zmq::sockopt::curve_serverkey, read_key(path, "cluster", turn / servers.size()));
            socket.set(zmq::sockopt::curve_publickey, read_key(path, "public"));
            socket.set(zmq::sockopt::curve_secretkey, read_key(path, "secret"));
        }
        socket.connect("tcp://" + server);
    }

    Strings servers;
    size_t turn = 0;
    zmq::context_t context;
    zmq::socket_t socket;
};

int main(int argc, char** argv) try {
    std::string mode = argc > 3 && *argv[2] ? argv[1] : "";
    if (mode != "write" && mode != "read") throw std::runtime_error("usage: client write|read SERVERS TOPIC [OPTION...]");
    Client client(split(argv[2], ','));
    if (mode == "write") {
        std::string ticket = client.ask({"ticket", argv[3]})[0];
        for (std::string line; std::getline(std::cin, line);) {
            std::string key = line.substr(0, line.find(' '));
            std::string value = line.erase(0, key.size() + 1);
            ticket = client.ask({"produce", ticket, key, value})[0];
        }
        return 0;
    }
    Strings request{"consume"};
    request.insert(request.end(), argv + 3, argv + argc);
    Strings reply = client.ask(request);
    while (std::cout.flush()) {
        reply = client.ask({"fetch", reply[0]});  // commits the previous records
        for (size_t i = 1; i < reply.size(); i += 3) std::cout << reply[i + 1] << ' ' << reply[i + 2] << '\n';
    }
    throw std::runtime_error("cannot print the records");
} catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
}
