import random, time, zmq

socket = zmq.Context().socket(zmq.PUB)
socket.bind("tcp://127.0.0.1:5556")
while not time.sleep(0.2):
    socket.send_multipart([b"oven", b"%.1f" % random.gauss(180, 2)])
