"""Counts the words of the topic `lines`."""

from zbroker.streams import App, count

app = App("word-count")
app.stream("lines", str).flat_map(str.split).key(str.lower).aggregate(n=count()).to_table("word-counts")

if __name__ == "__main__":
    app.run()
