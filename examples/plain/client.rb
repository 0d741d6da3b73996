# Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
#
#   apt install ruby-ffi-rzmq
#   ruby client.rb write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
require "ffi-rzmq"
require "yaml"

class Client
  def initialize(servers, key_file)
    @context = ZMQ::Context.new
    @key = YAML.load_file(key_file) unless key_file.empty?
    @routes = (@key ? @key["cluster"] : [nil]).product(servers).cycle # a key rotation adds a cluster key
    connect_to_next
  end

  # Repeats a request until a node answers. Returns the ticket or cursor, followed by the results.
  def ask(*request)
    loop do
      @socket.send_strings(request)
      @socket.recv_strings(reply = [])
      case reply
      in ["ok", *results] then return results
      in ["error", _, sentence] then abort sentence
      in ["warning", token, _, sentence, *]
        warn sentence
        return [token]
      else
        warn "#{@server}: #{reply[2] || "no answer"}; trying again"
        sleep 0.1
        connect_to_next
      end
    end
  end

  private def connect_to_next
    cluster_key, @server = @routes.next
    @socket&.close
    @socket = @context.socket(ZMQ::REQ)
    @socket.setsockopt(ZMQ::LINGER, 0)
    @socket.setsockopt(ZMQ::RCVTIMEO, 3000)
    if @key
      @socket.setsockopt(ZMQ::CURVE_SERVERKEY, cluster_key)
      @socket.setsockopt(ZMQ::CURVE_PUBLICKEY, @key["public"])
      @socket.setsockopt(ZMQ::CURVE_SECRETKEY, @key["secret"])
    end
    abort "#{@server} is not HOST:PORT" if @socket.connect("tcp://#{@server}") < 0
  end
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
  loop do
    cursor, *records = client.ask("fetch", cursor)
    records.each_slice(3) { |_position, key, value| puts "#{key} #{value}" }
    $stdout.flush # the next fetch commits these records
  end
end
