"""Tests that the installed package is enough: it writes out the chart, and no hint needs a checkout."""


def test_chart_and_example_are_written_once(cli, tmp_path):
    folder = tmp_path / "my files"
    done = cli("unpack", str(folder))
    assert done.code == 0 and f"disttrain '{folder}/chart' -n" in done.out
    assert (folder / "chart/files/crds/disttrain.dev_disttrainjobs.yaml").is_file()
    assert cli("explain", "--offline", "-f", str(folder / "example/job.yaml")).code == 0
    (folder / "chart/values.yaml").write_text("edited")
    assert cli("unpack", str(folder)).code == 2 and (folder / "chart/values.yaml").read_text() == "edited"
