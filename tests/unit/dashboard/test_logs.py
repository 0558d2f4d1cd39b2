from datetime import UTC, datetime

import pytest

from disttrain.dashboard.local import DirectoryReader
from disttrain.dashboard.logs import MAX_LINES, LogQuery, parse_log_query, read_stored_log
from disttrain.dashboard.text import clean_line

CREATED = datetime(2030, 1, 2, tzinfo=UTC)


def write(directory, name, lines, day=2):
    path = directory / "logs" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.writelines(f"2030-01-{day:02}T00:00:00.000000001Z {line}\n" for line in lines)


def read(directory, source="1", **query):
    return read_stored_log(DirectoryReader(directory), LogQuery(source=source, **query), CREATED)


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("\x1b[31mred\x1b[0m", "red"),
        ("plain\x1b(B\x1b[m \x1b7saved\x1b8", "plain saved"),
        ("10%\r100%\r", "100%"),
        ("epoch  10%\b\b\b\b 50%\b\b\b\b100%", "epoch 100%"),
        ("\b\bab\b", "ab"),
    ],
)
def test_line_is_what_a_terminal_would_show(line, shown):
    assert clean_line(line) == shown


def test_every_line_of_a_long_log_can_be_reached(tmp_path):
    lines = [f"zürich {number} " + "." * (number % 90) for number in range(20_000)]
    write(tmp_path, "start-0001/rank-0.log", lines)
    end, whole = read(tmp_path), read(tmp_path, lines=None)
    assert (end["text"].split("\n"), end["isCut"]) == (lines[-1000:], True)
    assert (whole["text"].split("\n"), whole["isCut"]) == (lines, False)
    assert read(tmp_path, lines=len(lines)) == whole
    assert read(tmp_path, search="ZÜRICH 3 ")["text"] == lines[3]


def test_long_line_hides_no_other(tmp_path):
    write(tmp_path, "start-0001/rank-0.log", ["first", "x" * 400_000, "last"])
    first, long, last = read(tmp_path)["text"].split("\n")
    assert (first, last) == ("first", "last") and long.endswith("[396,000 more characters are in the download]")
    assert "x" * 400_000 in read(tmp_path, lines=None)["text"]


def test_earlier_runs_have_their_own_logs(tmp_path):
    for start in (1, 2):
        write(tmp_path, f"start-000{start}/rank-0.log", [f"old {start}"], day=1)
    for start in (1, 3):
        write(tmp_path, f"start-000{start}/rank-0.log", ["new"])
    assert read(tmp_path)["text"] == "new"
    earlier = read(tmp_path, "earlier", name="start-0001/rank-0.log")
    assert earlier["names"] == ["start-0002/rank-0.log", "start-0001/rank-0.log"]
    assert earlier["text"] == "2030-01-01T00:00:00Z old 1"


def test_rotated_files_and_those_in_a_bucket_are_listed(tmp_path):
    names = ["rank-0.log", "rank-1.0123abcd.log", "rank-1.0123abcd.log.1", "rank-10.log"]
    for name in names:
        write(tmp_path, f"start-0001/{name}", [name])
    log = read(tmp_path, name="rank-1")
    assert (log["names"], log["text"]) == (names, names[1])


def test_number_of_lines_is_limited():
    assert [parse_log_query({"lines": each}).lines for each in ("-1", "9" * 9, "all")] == [1000, MAX_LINES, None]
