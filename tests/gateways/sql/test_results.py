"""Which of a user's results are dropped for a new one."""

from zbroker.gateways.sql import wire
from zbroker.gateways.sql.channel import Answer
from zbroker.gateways.sql.results import Result, Unfetched


def kept(*waiting):
    """Returns which results are left in 100 kB after a new one of 45 kB. Each has a size, and seconds without use."""
    unfetched, results = Unfetched(100_000), []
    for size, idle_s in (*waiting, (45_000, 0)):
        result = Result()
        result.add(wire.copy_data([bytes(size)]))
        unfetched.add(result)
        result.finish(Answer(row_count=1)).used_at -= idle_s
        results.append(result)
    found = [bool(result.size) for result in results]
    for result in results:
        result.close()
    return found


def test_an_old_cursor_stays_if_its_room_would_not_help():
    assert kept((1_000, 60_000), (45_000, 500), (45_000, 100)) == [True, False, True, True]


def test_a_slow_reader_stays_while_hung_clients_have_the_room():
    assert kept(*[(5_000, 3000)] * 10, (48_000, 500))[-2:] == [True, True]
