"""Tests the readers of users' files with the forms in which people save them, and with seeded random files."""

import json
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain.sdk.check import add_suggestion, check
from disttrain.sdk.documents import MAX_DEPTH, dump, load_all
from disttrain.sdk.errors import BadInput, from_status
from disttrain.sdk.field_errors import describe_pattern
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.run.packages import add_packages
from disttrain.sdk.user_files import MAX_BYTES, read_bytes, read_requirements
from disttrain_api.crd import crd, runtime_crd
from support.api_objects import job

LOOKALIKES = st.text("0123456789._-+eExXoObB:nNyY~<=", max_size=5) | st.sampled_from(["no", "Off", "null", ".inf"])
TEXT = LOOKALIKES | st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)
PIECES = [*"{}[]:,-?|>'\"#%\t\n a1", ": ", "- ", "&a ", "*a", "<<: ", "---\n", "!!int ", "!!binary ", "!x ", "\\u"]


def load(text):
    return load_all(text.encode(), "job.yaml")


@given(VALUES, st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]), st.sampled_from(["\n", "\r\n"]))
def test_saved_document_reads_back(value, encoding, newline):
    document = {"value": value}
    for text in (dump(document), json.dumps(document, indent="\t")):
        assert load_all(text.replace("\n", newline).encode(encoding), "job.yaml") == [document]


@given(st.binary(max_size=20) | st.lists(st.sampled_from(PIECES), max_size=12).map("".join).map(str.encode))
def test_any_file_gives_json_or_names_itself(data):
    try:
        documents = load_all(data, "job.yaml")
    except BadInput as error:
        assert str(error).startswith("job.yaml")
    else:
        assert json.loads(json.dumps(documents, allow_nan=False)) == documents


@given(
    st.sampled_from(
        sorted(crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"])
    ),
    VALUES,
)
def test_any_value_of_field_gives_short_errors(field, value):
    assert all(0 < len(error.message) < 600 for error in check(job(**{field: value})))


def test_values_mean_what_they_mean_to_kubectl():
    (values,) = load("[1e-5, 2030-01-01, 1:30, 7, 0x10, 1.5, yes, null, -3e2, 010, 08, 0o7]")
    assert values == [1e-5, "2030-01-01", "1:30", 7, 16, 1.5, True, None, -300.0, 8, 8, 7]
    assert load("[1234e567, 0x_, ._, 1_000, !!str 1, '1']") == [["1234e567", "0x_", "._", 1000, "1", "1"]]
    assert load("workers: 2\t# one for each node") == [{"workers": 2}]
    assert load("- &a {x: 1, y: 1}\n- {x: 2, <<: *a, y: 2}")[0][1] == {"x": 1, "y": 2}


def test_merge_that_replaces_key_gets_warning(caplog):
    assert load("a: &a {image: old}\nb:\n  image: new\n  <<: *a")[0]["b"] == {"image": "old"}
    (message,) = caplog.messages
    assert "line 4, column 3: << replaces the key 'image'" in message


def test_repeated_key_gets_warning(caplog):
    assert load("a: &a {x: 1}\nb: {<<: *a, x: 2}\nenv: 1\nenv: 2")[0]["env"] == 2
    assert caplog.messages == [
        "warning: job.yaml: line 4, column 1: the key 'env' occurs twice, and only its last value is used"
    ]


@pytest.mark.parametrize(
    ("first", "repeated", "count", "cause"),
    [
        ("[x, x]", "[*, *]", 20, "more than 100,000 values"),
        ("x" * 100_000, "[*, *]", 10, "characters"),
        ("[x]", "[*]", MAX_DEPTH, "levels deep"),
        ("[*a0]", "", 0, "&a0 contains itself"),
        ("[" * (MAX_DEPTH + 1), "", 0, "levels deep"),
    ],
    ids=["values", "characters", "levels of aliases", "cycle", "levels"],
)
def test_limits(first, repeated, count, cause):
    lines = [f"- &a0 {first}", *(f"- &a{i + 1} {repeated.replace('*', f'*a{i}')}" for i in range(count))]
    with pytest.raises(BadInput, match=cause):
        load("\n".join(lines))


def test_endless_file_is_refused():
    with pytest.raises(BadInput, match=f"larger than the limit of {MAX_BYTES >> 20} MiB"):
        read_bytes("/dev/zero")


def test_other_encoding_is_refused():
    with pytest.raises(BadInput, match="job.yaml is not text in UTF-8: line 2"):
        load_all("a: 1\n# café au lait".encode("latin-1"), "job.yaml")


def list_patterns(schema):
    if isinstance(schema, dict):
        if isinstance(schema.get("pattern"), str):
            yield schema["pattern"]
        yield from list_patterns(list(schema.values()))
    elif isinstance(schema, list):
        for inner in schema:
            yield from list_patterns(inner)


def test_each_pattern_has_words():
    patterns = set(list_patterns([crd(), runtime_crd("TrainRuntime")]))
    assert patterns and not [pattern for pattern in patterns if describe_pattern(pattern) == describe_pattern("")]


def test_size_with_wrong_unit_gets_suggestion():
    (error,) = check(job(checkpoint={"volume": {"size": "20GB"}}))
    assert error.message == "must be written as 20G or 20Gi, not '20GB'"
    pattern = next(pattern for pattern in list_patterns(crd()) if "KMGTPE" in pattern)
    cause = {
        "field": error.field,
        "message": f"Invalid value: \"20GB\": {error.field} in body should match '{pattern}'",
    }
    (from_server,) = from_status(422, {"details": {"causes": [cause]}}).fields
    assert add_suggestion(from_server).message == "must be written as 20G or 20Gi"


def test_huge_value_is_not_repeated():
    errors = check(job(workers="x" * 100_000, **{"y" * 100_000: 1}))
    assert len(errors) == 2 and len(str(errors)) < 1000


def list_packages(path):
    return (
        add_packages({"spec": {}}, JobOptions(pip=(str(path),)), lambda _: False)["spec"].get("pip", {}).get("packages")
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_requirements_mean_what_they_mean_to_pip(tmp_path: Path, encoding):
    (tmp_path / "all.txt").write_text("# In D:\\wheels\\\r\npeft\r\ndata\\\r\nsets  # why\r\n", encoding=encoding)
    assert list_packages(tmp_path / "all.txt") == ["peft", "datasets"]


def test_requirements_are_included_once(tmp_path: Path):
    for number in range(40):
        (tmp_path / f"{number}.txt").write_text(f"-r {number + 1}.txt\n" * 2)
    (tmp_path / "40.txt").write_text("peft")
    assert list_packages(tmp_path / "0.txt") == ["peft"]


@given(st.lists(st.sampled_from([*"a# \t\\\n\r\0é", "-r ", "all.txt", "# coding: x"]), max_size=10).map("".join))
def test_any_requirements_give_lines_or_bad_input(tmp_path_factory, text):
    (path := tmp_path_factory.getbasetemp() / "all.txt").write_bytes(text.encode("latin-1"))
    with suppress(BadInput):
        assert all(line and "\n" not in line and not line.startswith("#") for line in list_packages(path) or ())


@pytest.mark.parametrize(
    ("text", "cause"), [("```\na: 1", "Markdown"), ("a:\n\tb: 1", "tabs"), ("a:\xa01\nb: 2", "no-break")]
)
def test_pasted_text_gets_hint(text, cause):
    with pytest.raises(BadInput) as refused:
        load(text)
    assert cause in refused.value.hint


@pytest.mark.parametrize(
    "filler", [" " * 50_000, (" " * 100 + "\\\n") * 500, "x" * 200_000], ids=["blanks", "joined", "long"]
)
def test_huge_requirement_is_refused(tmp_path: Path, filler: str) -> None:
    (file := tmp_path / "requirements.txt").write_text(f"rich\npeft{filler}>=1\n")
    with pytest.raises(BadInput, match=r"line 2 of .* has more than"):
        read_requirements(file)
