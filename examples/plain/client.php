<?php
// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   apt install php-cli php-zmq
//   php client.php write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]

class Client
{
    private ?ZMQSocket $socket = null;
    private int $turn = 0;

    public function __construct(private array $servers, private string $keyFile) {}

    /** Repeats a request until a node answers. Returns the ticket or cursor, followed by the results. */
    public function ask(string ...$request): array
    {
        for (;; $this->turn++) {
            $server = $this->servers[$this->turn % count($this->servers)];
            $this->socket ??= $this->connect($server);
            $reply = $this->socket->sendMulti($request)->recvMulti() ?: ['again', '', 'no answer'];
            switch ($reply[0]) {
                case 'ok':
                    return array_slice($reply, 1);
                case 'warning':
                    error_log($reply[3]);
                    return [$reply[1]];
                case 'error':
                    throw new RuntimeException($reply[2]);
            }
            error_log("$server: $reply[2]; trying again");
            $this->socket = null;
            usleep(100_000);
        }
    }

    private function connect(string $server): ZMQSocket
    {
        $socket = new ZMQSocket(new ZMQContext(), ZMQ::SOCKET_REQ);
        $socket->setSockOpt(ZMQ::SOCKOPT_LINGER, 0);
        $socket->setSockOpt(ZMQ::SOCKOPT_RCVTIMEO, 3000);
        if ($this->keyFile) {
            preg_match_all('/^(\w+): (.*)/m', file_get_contents($this->keyFile), $fields);
            $key = array_combine($fields[1], array_map('json_decode', $fields[2]));
            $round = intdiv($this->turn, count($this->servers)); // a key rotation adds a cluster key
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_SERVERKEY, $key['cluster'][$round % count($key['cluster'])]);
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_PUBLICKEY, $key['public']);
            $socket->setSockOpt(ZMQ::SOCKOPT_CURVE_SECRETKEY, $key['secret']);
        }
        return $socket->connect("tcp://$server");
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
    while (true) {
        $reply = $client->ask('fetch', $cursor); // commits the previous records
        $cursor = array_shift($reply);
        foreach (array_chunk($reply, 3) as [, $key, $value]) {
            echo "$key $value\n";
        }
    }
}
