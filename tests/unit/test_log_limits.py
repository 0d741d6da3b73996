"""How often a line may repeat."""

from math import inf

from zbroker.base.log_limits import LogLimiter, Trouble


def test_a_flood_of_subjects_gets_few_lines_and_little_memory_and_is_counted():
    limiter = LogLimiter(1000, subjects_max=3)
    admitted = [now for now in range(2500) if limiter.admits(f"device {now}", now)]
    assert admitted == [0, 1, 2, 1000, 1001, 1002, 2000, 2001, 2002]
    assert len(limiter._quiet_until) == 3
    assert [limiter.take_left_out(), limiter.take_left_out()] == [2491, 0]


def test_without_a_period_each_subject_gets_one_line():
    limiter = LogLimiter()
    assert [subject for subject in "abab" if limiter.admits(subject)] == ["a", "b"]


def test_a_subject_with_a_long_period_keeps_no_other_in_memory():
    limiter = LogLimiter(10, subjects_max=2)
    assert limiter.admits("once", 0, inf)
    assert limiter.admits("a", 0)
    assert not limiter.admits("b", 9)
    assert limiter.admits("b", 10)
    assert limiter.admits("b", 20)
    assert not limiter.admits("once", 100)


def test_short_troubles_get_no_line_and_do_not_add_up():
    trouble = Trouble(grace=5)
    for start in (0, 5, 10):
        assert not trouble.note(start)
        assert not trouble.note(start + 4)
        assert trouble.end(start + 4) is None
    assert trouble.due_at == inf


def test_a_trouble_that_returns_in_the_rest_is_logged_after_it_with_its_whole_length():
    trouble = Trouble(grace=5, pause=30)
    assert trouble.note(5, since=0)
    assert trouble.end(6) == 6
    assert [now for now in range(10, 100) if trouble.note(now)] == [35]
    assert trouble.end(100) == 90
