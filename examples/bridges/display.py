import zmq

socket = zmq.Context().socket(zmq.SUB)
socket.tcp_keepalive, socket.tcp_keepalive_idle, socket.tcp_keepalive_intvl = 1, 5, 5  # notices a lost connection
socket.connect("tcp://127.0.0.1:5557")
socket.subscribe(b"oven")
while True:
    print(socket.recv_multipart(), flush=True)
