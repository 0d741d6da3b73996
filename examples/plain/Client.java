// A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//
//   mvn dependency:copy-dependencies
//   java -cp 'target/dependency/*' Client.java
//
// SERVERS is HOST:PORT[,HOST:PORT...]. If the cluster has keys, set ZBROKER_KEY to the path of a key file.
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.nio.file.*;
import java.util.*;
import org.zeromq.*;

public class Client {
    static final String USAGE = """
        usage: Client write SERVERS TOPIC              writes lines of "KEY VALUE" exactly once
               Client read SERVERS TOPIC [OPTION...]   prints records in that form
               Client recent SERVERS TOPIC             prints the last ten minutes
               Client add SERVERS TABLE KEY NUMBER     adds to a setting
               Client work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones""";

    private record Node(String server, ZMQ.Socket socket, long createdAt) {}

    private final ZContext context = new ZContext();
    private final String keyFile = System.getenv().getOrDefault("ZBROKER_KEY", "");
    private final List<Node> nodes = new ArrayList<>();

    Client(String[] servers) throws IOException {
        for (String server : servers) nodes.add(connect(server));
    }

    /** Repeats a request until a node answers. Returns the token, followed by the results. */
    List<String> ask(String... request) throws IOException, InterruptedException {
        for (;; Collections.rotate(nodes, -1)) {
            Node node = nodes.get(0);
            boolean isSent = node.socket.send("", ZMQ.SNDMORE); // fails if the socket is not connected
            for (int i = 0; isSent && i < request.length; i++) {
                isSent = node.socket.send(request[i], i + 1 < request.length ? ZMQ.SNDMORE : 0);
            }
            ZMsg message = null;
            for (int i = 0; isSent && message == null && i < 150; i++) { // wait for a reply, a hang-up, or 3 s
                message = ZMsg.recvMsg(node.socket);
                if ((node.socket.getEvents() & ZMQ.Poller.POLLOUT) == 0) break;
            }
            if (message != null) {
                List<String> reply = message.stream().skip(1).map(frame -> frame.getString(UTF_8)).toList();
                String status = reply.get(0);
                if (status.equals("ok")) return reply.subList(1, reply.size());
                if (status.equals("error")) throw new IOException(reply.get(2));
                System.err.println(node.server + " " + reply.get(status.equals("warning") ? 3 : 2));
                if (status.equals("warning")) return reply.subList(1, 2);
            } else if (isSent || System.nanoTime() - node.createdAt > 3e9) { // a socket with an old key never connects
                System.err.println(node.server + " does not answer; if it is up, check ZBROKER_KEY and see its log");
                node.socket.close();
                nodes.set(0, connect(node.server));
                if (isSent) continue;
            }
            Thread.sleep(100);
        }
    }

    /** Returns a node whose socket is writable only while it is connected. */
    private Node connect(String server) throws IOException {
        // JeroMQ's REQ socket is never writable during a request. A DEALER is, but needs an empty first frame.
        ZMQ.Socket socket = context.createSocket(SocketType.DEALER);
        socket.setImmediate(false); // the opposite of libzmq's option
        socket.setLinger(0);
        socket.setSendTimeOut(0);
        socket.setReceiveTimeOut(20);
        if (!keyFile.isEmpty()) {
            socket.setCurveServerKey(readKey("cluster"));
            socket.setCurvePublicKey(readKey("public"));
            socket.setCurveSecretKey(readKey("secret"));
        }
        socket.connect("tcp://" + server);
        return new Node(server, socket, System.nanoTime());
    }

    /** Returns a key from the key file. During a rotation, "cluster" has several keys, and any may be the right one. */
    private byte[] readKey(String name) throws IOException {
        for (String line : Files.readAllLines(Path.of(keyFile))) {
            if (!line.startsWith(name + ":")) continue;
            String[] parts = line.split("\"");
            return parts[2 * new Random().nextInt(parts.length / 2) + 1].getBytes(UTF_8);
        }
        throw new IOException(keyFile + " is not a key file");
    }

    private static final OutputStream OUTPUT = new FileOutputStream(FileDescriptor.out); // System.out hides failures

    static void print(String line) throws IOException {
        OUTPUT.write((line + "\n").getBytes(UTF_8));
    }

    void writeLines(String topic) throws Exception {
        String ticket = ask("ticket", topic).get(0);
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = input.readLine()) != null;) {
            String[] parts = line.split(" ", 2);
            ticket = ask("produce", ticket, parts[0], parts.length > 1 ? parts[1] : "").get(0);
        }
    }

    void printRecords(String... consume) throws Exception {
        for (List<String> reply = ask(consume); !reply.get(0).isEmpty();) {
            reply = ask("fetch", reply.get(0)); // commits the previous records
            for (int i = 1; i < reply.size(); i += 3) print(reply.get(i + 1) + " " + reply.get(i + 2));
        }
    }

    void add(String table, String key, long number) throws Exception {
        String sum = null;
        for (List<String> reply = ask("ticket", table); reply.size() == 1;) {
            List<String> found = ask("get", table, key); // the revision, and the value if there is one
            sum = String.valueOf((found.size() > 1 ? Long.parseLong(found.get(1)) : 0) + number);
            reply = ask("put", reply.get(0), key, found.get(0), sum); // stores only if the key is unchanged
        }
        print(sum);
    }

    void work(String... consume) throws Exception {
        for (List<String> reply = ask(consume); !reply.get(0).isEmpty();) {
            reply = ask("fetch", reply.get(0)); // finishes the previous job
            if (reply.size() == 1) continue;
            print(reply.get(2) + " " + reply.get(3));
            if (reply.get(3).isEmpty()) reply = ask("reject", reply.get(0), "error=the job is empty");
        }
    }

    public static void main(String[] args) throws Exception {
        if (args.length < 3) throw new IllegalArgumentException(USAGE);
        String mode = args[0], topic = args[2];
        var client = new Client(args[1].split(","));
        String[] consume = Arrays.copyOfRange(args, 1, args.length);
        consume[0] = "consume"; // the topic and the options follow
        if (mode.equals("write")) client.writeLines(topic);
        else if (mode.equals("read")) client.printRecords(consume);
        else if (mode.equals("recent")) client.printRecords("consume", topic, "from=-10m", "until=latest");
        else if (mode.equals("add") && args.length == 5) client.add(topic, args[3], Long.parseLong(args[4]));
        else if (mode.equals("work") && args.length > 3) client.work(consume);
        else throw new IllegalArgumentException(USAGE);
    }
}
