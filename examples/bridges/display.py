import zmq

socket = zmq.Context().socket(zmq.SUB)
socket.connect("tcp://127.0.0.1:5557")
socket.subscribe(b"oven")
while True:
    print(socket.recv_multipart(), flush=True)
