"""Nine queries of the Nexmark benchmark: an auction house with the topics `person`, `auction` and `bid`.

Each query writes its rows to the topic with its name. In `q4` and `q18`, the last row of each key counts.
"""

from msgspec import Struct

from zbroker.streams import App, count, first, greatest, hopping, last, mean, session, top, tumbling

GRACE = "5s"
"""How far events may be out of order."""
LONGEST_AUCTION = "1d"


class Person(Struct):
    id: int
    name: str
    city: str
    state: str
    date_time: int


class Auction(Struct):
    id: int
    seller: int
    category: int
    date_time: int
    expires: int


class Bid(Struct):
    auction: int
    bidder: int
    price: int
    date_time: int


app = App("nexmark")
persons = app.stream("person", Person, time="date_time")
auctions = app.stream("auction", Auction, time="date_time")
bids = app.stream("bid", Bid, time="date_time")
ten_seconds = tumbling("10s", grace=GRACE)

# Prices in euros.
bids.map(lambda bid: [bid.auction, bid.bidder, round(bid.price * 0.908, 3), bid.date_time]).to("q1")

# Bids on a few auctions.
bids.filter(lambda bid: bid.auction in {1007, 1020, 2001, 2019, 2087}).map(lambda bid: [bid.auction, bid.price]).to(
    "q2"
)

# Who sells in category 10, in three states.
(
    persons.filter(lambda person: person.state.upper() in {"OR", "ID", "CA"})
    .key("id")
    .join(auctions.filter(lambda auction: auction.category == 10).key("seller"), within="365d")
    .map(lambda pair: [pair.left.name, pair.left.city, pair.left.state, pair.right.id])
    .to("q3")
)

# The average winning bid of each category.
(
    auctions.key("id")
    .join(bids.key("auction"), after=LONGEST_AUCTION, grace=GRACE)
    .filter(lambda pair: pair.right.date_time <= pair.left.expires)
    .window(session(LONGEST_AUCTION), timestamp="start")
    .aggregate(category=first(lambda pair: pair.left.category), price=greatest(lambda pair: pair.right.price))
    .key("category")
    .aggregate(category=first("category"), average=mean("price"))
    .map(lambda row: [row["category"], row["average"]])
    .to("q4")
)

# The auctions with most bids in the last ten seconds, every two seconds.
(
    bids.key("auction")
    .window(hopping("10s", every="2s", grace=GRACE), timestamp="start")
    .aggregate(auction=first("auction"), bids=count())
    .key("start")
    .window(tumbling("2s"), timestamp="start")
    .aggregate(hottest=top(1, by="bids", ties=True))
    .flat_map(lambda window: [[row["start"], row["auction"], row["bids"]] for row in window["hottest"]])
    .to("q5")
)

# The highest bid of each ten seconds.
(
    bids.key(lambda _: "all")
    .window(ten_seconds, timestamp="start")
    .aggregate(price=greatest("price"))
    .map(lambda window: [window["start"], window["price"]])
    .to("q7")
)

# Persons who open an auction in the ten seconds in which they register.
newcomers = persons.key("id").window(ten_seconds, timestamp="start").aggregate(id=first("id"), name=first("name"))
sellers = auctions.key("seller").window(ten_seconds, timestamp="start").aggregate(auctions=count())
newcomers.join(sellers, within="0s").map(lambda pair: [pair.left["id"], pair.left["name"], pair.left["start"]]).to("q8")

# The sessions of each bidder.
(
    bids.key("bidder")
    .window(session("10s", grace=GRACE), timestamp="start")
    .aggregate(bidder=first("bidder"), last=last("date_time"), bids=count())
    .map(lambda visit: [visit["bidder"], visit["start"], visit["last"], visit["bids"]])
    .to("q11")
)

# Each bidder's last bid on each auction.
(
    bids.key(lambda bid: (bid.bidder, bid.auction))
    .aggregate(bid=last())
    .map(lambda row: [row["bid"].bidder, row["bid"].auction, row["bid"].date_time])
    .to("q18")
)

if __name__ == "__main__":
    app.run()
