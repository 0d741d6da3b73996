% Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
%
%   apt install octave octave-zeromq
%   octave-cli client.m write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
pkg load zeromq
crash_dumps_octave_core(false);

function socket = connect_to(server, round_number)
  socket = zmq_socket(ZMQ_REQ);
  if ~isempty(getenv("ZBROKER_KEY"))
    text = fileread(getenv("ZBROKER_KEY"));
    field = @(name) jsondecode(regexp(text, ['\n' name ': ([^\n]*)'], "tokens", "once"){1});
    cluster_keys = circshift(field("cluster"), -round_number); % a key rotation adds a cluster key
    zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, cluster_keys{1});
    zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, field("public"));
    zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, field("secret"));
  end
  zmq_connect(socket, ["tcp://" server]);
end

function reply = exchange(socket, request)
  frame_max = 2^21; % zmq_recv cuts off a longer frame
  for i = 1:numel(request)
    zmq_send(socket, request{i}, ZMQ_SNDMORE * (i < numel(request)));
  end
  if ~zmq_poll(socket, 3000)
    reply = {"again", "", "no answer"};
    return
  end
  reply = {};
  do
    reply{end + 1} = char(zmq_recv(socket, frame_max));
    assert(numel(reply{end}) < frame_max, "a record is too large: increase frame_max");
  until ~zmq_getsockopt(socket, ZMQ_RCVMORE)
end

% Repeats a request until a node answers. Returns the ticket or cursor, and the results.
function [token, results] = ask(servers, varargin)
  persistent turn = 0;
  persistent socket = connect_to(servers{1}, 0);
  while strcmp((reply = exchange(socket, varargin)){1}, "again")
    fprintf(stderr, "%s; trying again\n", reply{3});
    zmq_close(socket);
    pause(0.1);
    turn += 1;
    socket = connect_to(servers{mod(turn, numel(servers)) + 1}, floor(turn / numel(servers)));
  end
  token = reply{2};
  results = {};
  switch reply{1}
    case "ok", results = reply(3:end);
    case "warning", warning("%s", reply{4});
    otherwise, error("%s", reply{3});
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
  while true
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
