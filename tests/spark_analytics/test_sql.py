"""``dep2p trace sql``, and queries as cards and figures of a report. All use the session of the tests."""

import json
from dataclasses import replace

import pytest

from dep2p.cli import tree
from dep2p.spark_analytics.compare import readings
from dep2p.spark_analytics.launch import engine_name
from dep2p.spark_analytics.queries import NamedQuery, QueryAnswer, parse_queries
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest, EngineName
from dep2p.traces.places import open_place
from tests.spark_analytics.days_trace import write_days


@pytest.fixture
def trace(spark, capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_days(tmp_path / "traces", 3)

    def run(*words):
        code = tree.run(["trace", *words])
        return code, *capfd.readouterr()

    return run


def test_sql_decodes_traces_and_then_reads_the_table(trace):
    query = "SELECT time, node_name, size FROM events WHERE kind = 'publish' ORDER BY time;"
    code, out, err = trace("sql", query, "traces", "--silver", "table", "--limit", "1")
    assert (code, out.split()) == (0, ["time", "node_name", "size", "2020-01-01T12:00:00.000000Z", "ann", "–"])
    assert "first 1 of 5 rows" in err
    code, out, _ = trace("sql", query, "table", "--since", "2020-01-02", "--until", "2020-01-02T13:00", "--json")
    assert (code, json.loads(out)) == (0, {"time": "2020-01-02T12:00:00.000000Z", "node_name": "ann", "size": None})
    for wrong, cause in (("SELECT nope FROM requests", "`nope`"), ("SELEC 1", "PARSE_SYNTAX_ERROR")):
        code, out, err = trace("sql", wrong, "table")
        assert (code, out) == (2, "") and cause in err and "DESCRIBE" in err
    assert "cannot read the query none.sql" in trace("sql", "none.sql", "table")[2]
    assert "give it alone" in trace("sql", "SELECT 1", "table", "traces")[2]


@pytest.mark.long
def test_a_query_is_a_card_and_a_gate(trace, tmp_path):
    lost = "SELECT '<b>' || node_name AS who, count_if(NOT delivered) AS n FROM deliveries GROUP BY who -- <i>"
    (tmp_path / "lost.sql").write_text(lost.replace(" FROM", "\r\nFROM"), encoding="utf-8-sig")
    queries = ("--query", "lost.sql", "--query", "many=SELECT * FROM range(1001)")
    code, _, err = trace("analyze", "traces", *queries, "--since", "2020-01-02", "--fail-on", "query_lost_n>1")
    assert code == 1 and "query/lost/<b>cat/n is 2 > 1" in err and "bob/n" not in err
    page = (tmp_path / "report/report.html").read_text()
    assert "<td>&lt;b&gt;cat<td class=n>2" in page and "-- &lt;i&gt;" in page and "30 of 1,001 rows" in page
    figures = json.loads((tmp_path / "report/summary.json").read_text())
    assert figures["query_rows"] == {"lost": 2, "many": 1001}
    assert figures["query"]["many"] == [], "a rule must not pass on a part of the rows"
    assert 'dep2p_trace_query_lost_n{name="<b>cat"} 2.0' in (tmp_path / "report/metrics.prom").read_text()


def test_queries_need_spark(tmp_path):
    request = AnalysisRequest(places=[str(tmp_path)], query=["one=SELECT 1"])
    assert engine_name(request) == "spark"
    with pytest.raises(AnalysisError, match="--query needs Spark"):
        replace(request, engine=EngineName.LOCAL)


def test_every_number_of_an_answer_is_a_figure_of_its_own():
    rows = [["a", 1, 2.5, 3, None], ["a", 4, "NaN", 6, 7]]
    answer = QueryAnswer(NamedQuery("q", ""), ["who", "count(1)", "x", "x", "name"], [False, *[True] * 4], rows, 2)
    assert {reading.path: reading.value for reading in readings({"q": answer.figures()})} == {
        **{"q/a/1/count_1": 1, "q/a/1/x": 2.5, "q/a/1/x_4": 3},
        **{"q/a/2/count_1": 4, "q/a/2/x_4": 6, "q/a/2/name_5": 7},
    }


def test_queries_are_named_or_refused(tmp_path):
    (path := tmp_path / "a=b" / "slow.sql").parent.mkdir()
    path.write_text("\ufeffSELECT 2\n")
    given = ["one = SELECT 1 WHERE 1=1", str(path), f"other={path}"]
    assert parse_queries(given) == [("one", "SELECT 1 WHERE 1=1"), ("slow", "SELECT 2"), ("other", "SELECT 2")]
    for wrong, words in (
        (["SELECT 1"], "needs a name"),
        (["SELECT 1 WHERE a=1"], "needs a name"),
        (["a= "], "is empty"),
        (["a=SELECT 1", "a=SELECT 2"], "two queries are named a"),
    ):
        with pytest.raises(ValueError, match=words):
            parse_queries(wrong)


@pytest.mark.real
def test_sql_reads_traces_in_a_bucket_without_jars(trace, tmp_path, bucket):
    for path in (tmp_path / "traces").rglob("*.zst"):
        open_place(bucket).write(path.relative_to(tmp_path).as_posix(), path.read_bytes())
    code, out, _ = trace("sql", "SELECT count(*) AS n FROM events WHERE kind = 'publish'", f"{bucket}/traces", "--json")
    assert (code, json.loads(out)) == (0, {"n": 5})
