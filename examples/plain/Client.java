// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   mvn dependency:copy-dependencies
//   java -cp 'target/dependency/*' Client.java write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.nio.file.*;
import java.util.*;
import org.zeromq.*;

public class Client {
    private final ZContext context = new ZContext();
    private final String keyFile = System.getenv().getOrDefault("ZBROKER_KEY", "");
    private final String[] servers;
    private ZMQ.Socket socket;
    private int turn;

    Client(String[] servers) {
        this.servers = servers;
    }

    /** Repeats a request until a node answers. Returns the ticket or cursor, followed by the results. */
    List<String> ask(String... request) throws IOException, InterruptedException {
        for (;; turn++) {
            String server = servers[turn % servers.length];
            if (socket == null) connect(server);
            ZMsg.newStringMsg(request).send(socket);
            ZMsg message = Objects.requireNonNullElse(ZMsg.recvMsg(socket), ZMsg.newStringMsg("again", "", "no answer"));
            List<String> reply = message.stream().map(frame -> frame.getString(UTF_8)).toList();
            switch (reply.get(0)) {
                case "ok":
                    return reply.subList(1, reply.size());
                case "warning":
                    System.err.println(reply.get(3));
                    return List.of(reply.get(1));
                case "error":
                    throw new IOException(reply.get(2));
            }
            System.err.println(server + ": " + reply.get(2) + "; trying again");
            socket.close();
            socket = null;
            Thread.sleep(100);
        }
    }

    private void connect(String server) throws IOException {
        socket = context.createSocket(SocketType.REQ);
        socket.setLinger(0);
        socket.setReceiveTimeOut(3000);
        if (!keyFile.isEmpty()) {
            socket.setCurveServerKey(readKey("cluster"));
            socket.setCurvePublicKey(readKey("public"));
            socket.setCurveSecretKey(readKey("secret"));
        }
        socket.connect("tcp://" + server);
    }

    /** Returns a key from the key file. During a rotation, "cluster" has several keys, which take turns. */
    private byte[] readKey(String name) throws IOException {
        for (String line : Files.readAllLines(Path.of(keyFile))) {
            if (!line.startsWith(name + ":")) continue;
            String[] parts = line.split("\"");
            int index = turn / servers.length % (parts.length / 2);
            return parts[2 * index + 1].getBytes(UTF_8);
        }
        throw new IOException(keyFile + " is not a key file");
    }

    public static void main(String[] args) throws Exception {
        if (args.length < 3 || !args[0].matches("write|read")) {
            throw new IllegalArgumentException("usage: Client write|read SERVERS TOPIC [OPTION...]");
        }
        var client = new Client(args[1].split(","));
        if (args[0].equals("write")) {
            String ticket = client.ask("ticket", args[2]).get(0);
            var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (String line; (line = input.readLine()) != null;) {
                String[] parts = line.split(" ", 2);
                ticket = client.ask("produce", ticket, parts[0], parts.length > 1 ? parts[1] : "").get(0);
            }
            return;
        }
        var output = new OutputStreamWriter(new FileOutputStream(FileDescriptor.out), UTF_8);
        args[1] = "consume"; // the topic and the options follow
        List<String> reply = client.ask(Arrays.copyOfRange(args, 1, args.length));
        while (true) {
            reply = client.ask("fetch", reply.get(0));
            for (int i = 1; i < reply.size(); i += 3) output.write(reply.get(i + 1) + " " + reply.get(i + 2) + "\n");
            output.flush(); // the next fetch commits these records
        }
    }
}
