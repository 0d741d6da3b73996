% Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
%
%   apt install octave octave-zeromq
%   octave-cli client.m write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
%
% If the cluster has keys, set ZBROKER_KEY to the path of a key file.
pkg load zeromq
crash_dumps_octave_core(false);

function socket = connect_to(server)
  socket = zmq_socket(ZMQ_REQ);
  if ~isempty(getenv("ZBROKER_KEY"))
    text = fileread(getenv("ZBROKER_KEY"));
    field = @(name) jsondecode(regexp(text, ['\n' name ': ([^\n]*)'], "tokens", "once"){1});
    cluster_keys = field("cluster"); % during a rotation, any may be the right one
    zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, cluster_keys{randi(numel(cluster_keys))});
    zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, field("public"));
    zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, field("secret"));
  end
  zmq_connect(socket, ["tcp://" server]);
end

function frames = receive(socket)
  frame_max = 2^21; % zmq_recv cuts off a longer frame
  frames = {};
  do
    frames{end + 1} = char(zmq_recv(socket, frame_max));
    assert(numel(frames{end}) < frame_max, "a record is too large: increase frame_max");
  until ~zmq_getsockopt(socket, ZMQ_RCVMORE)
end

% Waits for a reply, a hang-up, or 3 s. This binding lacks ZMQ_IMMEDIATE, so its REQ socket hides a hang-up. While a
% reply is late, a bare TCP connection watches the node instead. It must be made within `connect_s` seconds.
function has_reply = wait_for_reply(socket, server, connect_s)
  has_reply = zmq_poll(socket, 100);
  if has_reply, return, end
  watcher = zmq_socket(ZMQ_STREAM);
  zmq_connect(watcher, ["tcp://" server]);
  changes = 0; % an empty message reports the connection, and a second one its end
  for waited_s = 0.12:0.02:3
    while zmq_poll(watcher, 0), changes += isempty(receive(watcher){2}); end
    has_reply = zmq_poll(socket, 20);
    if has_reply || changes > 1 || (changes == 0 && waited_s > connect_s), break, end
  end
  zmq_close(watcher);
end

% Repeats a request until a node answers. Returns the token, and the results.
function [token, results] = ask(servers, varargin)
  persistent sockets = cellfun(@connect_to, servers, "UniformOutput", false);
  persistent n = 1;
  for attempt = 1:flintmax
    for i = 1:numel(varargin)
      zmq_send(sockets{n}, varargin{i}, ZMQ_SNDMORE * (i < numel(varargin)));
    end
    if wait_for_reply(sockets{n}, servers{n}, 0.2 + 0.1 * attempt) % a slow link needs longer to connect
      reply = [receive(sockets{n}), {""}];
      [status, token, results] = deal(reply{1}, reply{2}, reply(3:end - 1));
      if strcmp(status, "ok"), return, end
      if strcmp(status, "error"), error("%s", reply{3}); end
      fprintf(stderr, "%s %s\n", servers{n}, reply{3 + strcmp(status, "warning")});
      results = {};
      if strcmp(status, "warning"), return, end
      pause(0.1);
    else
      fprintf(stderr, "%s does not answer; if it is up, check ZBROKER_KEY and see its log\n", servers{n});
      zmq_close(sockets{n});
      sockets{n} = connect_to(servers{n});
    end
    n = mod(n, numel(servers)) + 1;
  end
end

args = argv();
if numel(args) < 3 || ~ismember(args{1}, {"write", "read"})
  error("usage: client.m write|read SERVERS TOPIC [OPTION...]");
end
servers = strsplit(args{2}, ",");

if strcmp(args{1}, "write")
  ticket = ask(servers, "ticket", args{3});
  % fgetl would hold each line back until the next line begins.
  while ~isempty(line = fread(stdin, 1, "*char"))
    while line(end) ~= "\n"
      line(end + 1) = [fread(stdin, 1, "*char"), "\n"](1);
    end
    space = find(line == " " | line == "\n", 1);
    ticket = ask(servers, "produce", ticket, line(1:space - 1), line(space + 1:end - 1));
  end
else
  cursor = ask(servers, "consume", args{3:end});
  while ~isempty(cursor)
    [cursor, records] = ask(servers, "fetch", cursor);
    errno(0); % Octave's output functions report no failure
    for i = 1:3:numel(records)
      puts([records{i + 1} " " records{i + 2} "\n"]);
    end
    fflush(stdout); % the next fetch commits these records
    failed = errno() == cellfun(@(name) errno_list().(name), {"ENOSPC", "EDQUOT", "EPIPE", "EIO"});
    assert(~any(failed), "cannot print the records");
  end
end
