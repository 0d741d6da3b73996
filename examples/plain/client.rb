# Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
#
#   apt install ruby-ffi-rzmq
#   ruby client.rb write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
#
# If the cluster has keys, set ZBROKER_KEY to the path of a key file.
require "ffi-rzmq"
require "yaml"

class Client
  def initialize(servers, key_file)
    @context = ZMQ::Context.new
    @key_file = key_file
    @nodes = servers.map { |server| connect(server) }
  end

  # Repeats a request until a node answers. Returns the token, followed by the results.
  def ask(*request)
    loop do
      server, socket, created_at = @nodes[0]
      sent = socket.send_strings(request, ZMQ::DONTWAIT) >= 0 # fails if the socket is not connected
      reply = []
      150.times.any? { socket.recv_strings(reply) >= 0 || !writable?(socket) } if sent # a reply, a hang-up, or 3 s
      case reply
      in ["ok", *results] then return results
      in ["error", _, sentence] then abort sentence
      in ["again", _, sentence] then warn "#{server} #{sentence}"
      in ["warning", token, _, sentence, *]
        warn "#{server} #{sentence}"
        return [token]
      in [] if sent || now > created_at + 3 # a socket with an old key never connects
        warn "#{server} does not answer; if it is up, check ZBROKER_KEY and see its log"
        socket.close
        @nodes[0] = connect(server)
      in [] # still connecting
      end
      @nodes.rotate!
      sleep 0.1 unless sent && reply.empty?
    end
  end

  private

  # Returns a node's address, a socket that is writable only while it is connected, and the time of its creation.
  def connect(server)
    socket = @context.socket(ZMQ::REQ)
    options = { ZMQ::LINGER => 0, ZMQ::IMMEDIATE => 1, ZMQ::REQ_RELAXED => 1, ZMQ::RCVTIMEO => 20 }
    options.each { |option, value| socket.setsockopt(option, value) }
    unless @key_file.empty?
      key = YAML.load_file(@key_file)
      socket.setsockopt(ZMQ::CURVE_SERVERKEY, key["cluster"].sample) # during a rotation, any may be the right one
      socket.setsockopt(ZMQ::CURVE_PUBLICKEY, key["public"])
      socket.setsockopt(ZMQ::CURVE_SECRETKEY, key["secret"])
    end
    abort "#{server} is not HOST:PORT" if socket.connect("tcp://#{server}") < 0
    [server, socket, now]
  end

  def writable?(socket)
    socket.getsockopt(ZMQ::EVENTS, events = []) >= 0 && events[0].anybits?(ZMQ::POLLOUT)
  end

  def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

mode, servers, topic, *options = ARGV
abort "usage: client.rb write|read SERVERS TOPIC [OPTION...]" unless topic && %w[write read].include?(mode)
client = Client.new(servers.split(","), ENV.fetch("ZBROKER_KEY", ""))

if mode == "write"
  ticket, = client.ask("ticket", topic)
  $stdin.binmode.each_line(chomp: true) do |line|
    key, _, value = line.partition(" ")
    ticket, = client.ask("produce", ticket, key, value)
  end
else
  cursor, = client.ask("consume", topic, *options)
  until cursor.empty?
    cursor, *records = client.ask("fetch", cursor)
    records.each_slice(3) { |_position, key, value| puts "#{key} #{value}" }
    $stdout.flush # the next fetch commits these records
  end
end
