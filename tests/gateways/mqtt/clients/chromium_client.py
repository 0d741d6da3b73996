"""Has page.html in Chromium publish the lines of the input, and prints what the page logs.

python chromium_client.py URL HOST:PORT,HOST:PORT NAME PASSWORD
"""

from __future__ import annotations

import queue
import sys
import threading

from zbroker.testing.console import chromium


def main(url, addresses, name, password):
    lines = queue.SimpleQueue()
    threading.Thread(target=lambda: [lines.put(line.strip()) for line in sys.stdin], daemon=True).start()
    with chromium() as browser:
        page = browser.new_page()
        page.on("console", lambda message: print(message.text, flush=True))
        page.goto(url)
        page.evaluate("login => connect(login)", [addresses.split(","), name, password])
        while True:
            page.evaluate("lines => lines.forEach(publish)", [lines.get() for _ in range(lines.qsize())])
            page.wait_for_timeout(50)  # Playwright passes on the page's log only while it is called


if __name__ == "__main__":
    main(*sys.argv[1:])
