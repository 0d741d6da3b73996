"""What a voter supports after an unclean stop."""

import pytest

from zbroker.core.metadata.raft.restart_check import WAIT_MS, RestartCheck
from zbroker.protocol.peer_messages import VoteRequest


def heard(voters, *senders, epoch=4, log_end=10):
    check = RestartCheck("a")
    for sender in senders:
        check.on_vote_request(sender, VoteRequest(epoch=epoch, last_epoch=3, log_end=log_end), voters, 100)
    return check


@pytest.mark.parametrize(
    ("voters", "enough"), [("a", ""), ("ab", "b"), ("abc", "bc"), ("abcd", "bc"), ("abcde", "bcd")]
)
def test_it_hears_a_second_voter_of_every_majority_that_it_was_in(voters, enough):
    assert heard(voters, *enough).allows(4, (3, 10), voters)
    if enough:
        assert not heard(voters, *enough[1:]).allows(4, (3, 10), voters)


def test_a_candidate_must_be_as_far_as_all_that_were_heard():
    check = heard("abc", "b", "c")
    assert not check.allows(4, (3, 9), "abc")
    assert not check.allows(3, (3, 10), "abc"), "this voter may have voted in that epoch, and forgotten it"


def test_the_wait_begins_with_a_majority():
    assert not heard("abcde", "b").is_overdue(100 + WAIT_MS)
    assert not heard("abcde", "b", "c").is_overdue(99 + WAIT_MS)
    assert heard("abcde", "b", "c").is_overdue(100 + WAIT_MS)


def test_it_has_caught_up_with_the_first_high_watermark_that_it_heard():
    check = RestartCheck("a")
    assert not check.has_caught_up(-1, 5)
    assert not check.has_caught_up(8, 5)
    assert check.has_caught_up(20, 8)
