"""Shows the newest frame in a window, until the window is closed. Plain ZeroMQ, without zbroker."""

import json

import matplotlib.pyplot as plt
import numpy as np
import zmq

socket = zmq.Context().socket(zmq.SUB)
socket.tcp_keepalive, socket.tcp_keepalive_idle, socket.tcp_keepalive_intvl = 1, 5, 5  # notices a lost connection
socket.rcvhwm = 1  # before connect, or old frames queue up in this socket
socket.connect("tcp://127.0.0.1:5558")
socket.subscribe(b"")

figure, axes = plt.subplots()
picture = axes.imshow([[0]], vmin=0, vmax=4095)
while plt.fignum_exists(figure.number):
    if socket.poll(0):
        _, text, pixels = socket.recv_multipart()
        metadata = json.loads(text)
        picture.set_data(np.frombuffer(pixels, metadata["dtype"]).reshape(metadata["shape"]))
        print("frame", metadata["number"], flush=True)
    plt.pause(0.05)
