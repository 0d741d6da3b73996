"""`python -m bench.probes.periods` writes and reads real records."""

import pytest

from bench.probes import periods


@pytest.mark.processes
@pytest.mark.long
def test_the_second_read_of_an_hour_reads_less_than_the_first(capsys):
    periods.main(["--records", "2000", "--runs", "1"])
    figures = {line[:48].strip(): float(line[48:]) for line in capsys.readouterr().out.splitlines()[1:]}
    first, second = (figures[f"100 later hours, {name} read: node read MB"] for name in ("first", "second"))
    assert 0 < second < first / 5
