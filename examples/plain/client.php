<?php
// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   apt install php-cli php-zmq
//   php client.php write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
//
// If the cluster has keys, set ZBROKER_KEY to the path of a key file.

class Client
{
    private array $nodes;

    public function __construct(array $servers, private string $keyFile)
    {
        $this->nodes = array_map($this->connect(...), $servers);
    }

    /** Repeats a request until a node answers. Returns the token, followed by the results. */
    public function ask(string ...$request): array
    {
        for (;; $this->nodes[] = array_shift($this->nodes)) {
            [$server, $socket, $createdAt] = $this->nodes[0];
            $isSent = $socket->sendMulti($request, ZMQ::MODE_DONTWAIT); // false if the socket is not connected
            for ($i = 0, $reply = false; $isSent && !$reply && $i < 150; $i++) { // a reply, a hang-up, or 3 s
                $reply = $socket->recvMulti();
                if (!($socket->getSockOpt(ZMQ::SOCKOPT_EVENTS) & ZMQ::POLL_OUT)) break;
            }
            if ($reply) {
                if ($reply[0] === 'ok') return array_slice($reply, 1);
                if ($reply[0] === 'error') throw new RuntimeException($reply[2]);
                error_log("$server " . $reply[$reply[0] === 'warning' ? 3 : 2]);
                if ($reply[0] === 'warning') return [$reply[1]];
            } elseif ($isSent || hrtime(true) > $createdAt + 3e9) { // a socket with an old key never connects
                error_log("$server does not answer; if it is up, check ZBROKER_KEY and see its log");
                $this->nodes[0] = $this->connect($server);
                if ($isSent) continue;
            }
            usleep(100_000);
        }
    }

    /** Returns a node's address, a socket that is writable only while it is connected, and the time of its creation. */
    private function connect(string $server): array
    {
        $socket = new ZMQSocket(new ZMQContext(), ZMQ::SOCKET_REQ);
        $socket->setSockOpt(ZMQ::SOCKOPT_LINGER, 0);
        $socket->setSockOpt(ZMQ::SOCKOPT_IMMEDIATE, 1);
        $socket->setSockOpt(ZMQ::SOCKOPT_REQ_RELAXED, 1);
        $socket->setSockOpt(ZMQ::SOCKOPT_RCVTIMEO, 20);
        if ($this->keyFile) {
            preg_match_all('/^(\w+): (.*)/m', file_get_contents($this->keyFile), $fields);
            $key = array_combine($fields[1], array_map('json_decode', $fields[2]));
            shuffle($key['cluster']); // during a rotation, any may be the right one
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_SERVERKEY, $key['cluster'][0]);
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_PUBLICKEY, $key['public']);
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_SECRETKEY, $key['secret']);
        }
        return [$server, $socket->connect("tcp://$server"), hrtime(true)];
    }
}

if ($argc < 4 || !in_array($argv[1], ['write', 'read'])) {
    error_log('usage: client.php write|read SERVERS TOPIC [OPTION...]');
    exit(1);
}
[, $mode, $servers, $topic] = $argv;
$client = new Client(explode(',', $servers), getenv('ZBROKER_KEY') ?: '');

if ($mode === 'write') {
    [$ticket] = $client->ask('ticket', $topic);
    while (($line = fgets(STDIN)) !== false) {
        [$key, $value] = array_pad(explode(' ', rtrim($line, "\n"), 2), 2, '');
        [$ticket] = $client->ask('produce', $ticket, $key, $value);
    }
} else {
    [$cursor] = $client->ask('consume', $topic, ...array_slice($argv, 4));
    while ($cursor !== '') {
        $reply = $client->ask('fetch', $cursor); // commits the previous records
        $cursor = array_shift($reply);
        foreach (array_chunk($reply, 3) as [, $key, $value]) {
            echo "$key $value\n";
        }
    }
}
