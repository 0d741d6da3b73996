"""Each sensor's average temperature of each minute, from messages such as {"celsius": 21.5}."""

from zbroker.streams import App, count, mean, tumbling

app = App("minute-averages", on_error="rejected")  # a status message such as "online" must not stop the app
minutes = app.stream("readings").window(tumbling("1m"), timestamp="start")
minutes.aggregate(celsius=mean("celsius"), readings=count()).to("averages")

if __name__ == "__main__":
    app.run()
