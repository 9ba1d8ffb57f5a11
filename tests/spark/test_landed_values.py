"""Each cell of a landed reading has what its body said, or its row has an error."""

import json
import math
import os
from datetime import UTC, date, datetime, timedelta
from decimal import ROUND_HALF_UP, Decimal
from importlib.util import find_spec
from random import Random

import pytest
from pyspark.sql import types

from dep2p.spark.landing.rows import table_rows

pytestmark = pytest.mark.skipif(not find_spec("pyspark.sql.streaming.datasource"), reason="needs Spark 4.2")
both_modes = pytest.mark.parametrize("is_lenient", [False, True], ids=["strict", "lenient"])

FIELDS = "n int, b byte, `wärme` float, price decimal(30,2), day date, note string, meta struct<at:timestamp>"
MISFIT = object()
USUAL = {
    "integer": ["87", "-3"],
    "byte": ["5", "-128", "127"],
    "float": ["21.5", "0.30000000000000004", "7"],
    "decimal": ["1.5", "1234567890123456789.12"],
    "date": ['"2026-01-31"'],
    "timestamp": ["1767225600", '"2026-01-31T12:00:00+01:00"', '"2026-01-31 12:00:00"'],
    "string": ['"a"', '"}{"', r'"\": nan, \\"', '{"x":0.12345678901234567891}'],
}
ODD_NUMBERS = ["87.0", "87.5", "200", '"87"', '"1,5"', '"72F"', "1e40", "1e999", "1e-30", "NaN"]
ODD_TIMES = ["1767225600000", "18448511299310", '"20260131"', '"20261331"', '"12:00"', '"2026-02-30"']
ODD_SHAPES = ["null", "true", '""', "[]", "{}", "[1,[2]]", '{"n":1}']
ENDINGS = ["\r\n", "\0", '{"n":1}', '\n{"n":', ',{"n":1}', "[1]", "]", "}", ',"n":1']


def landed(spark, schema, bodies, is_lenient):
    listed = ",".join(each.encode().hex() for each in bodies)
    messages = spark.sql(f"SELECT unhex(col) AS value, now() AS publishedAt FROM explode(split('{listed}', ','))")
    return table_rows(messages, schema, is_lenient=is_lenient).select("reading", "error").collect()


def drawn(random, kind, odd_share):
    """Return JSON for a type, in which a share of the names and values is odd."""
    if random.random() < odd_share / 4:
        return random.choice(ODD_SHAPES)
    match kind:
        case types.StructType():
            fields = random.sample(kind.fields, random.randint(0, len(kind)))
            named = [
                (each.name.upper() if random.random() < odd_share else each.name, each.dataType) for each in fields
            ]
        case types.MapType():
            named = [(random.choice("xyz") if odd_share else key, kind.valueType) for key in "xy"]
        case types.ArrayType():
            return "[" + ",".join(drawn(random, kind.elementType, odd_share) for _ in range(random.randrange(4))) + "]"
        case _:
            odd = ODD_TIMES if kind.typeName() in ("date", "timestamp") else ODD_NUMBERS
            return random.choice(odd if random.random() < odd_share else USUAL[kind.typeName()])
    escapes = random.random() < 0.2
    members = (f"{json.dumps(name, ensure_ascii=escapes)}: {drawn(random, each, odd_share)}" for name, each in named)
    return "{" + ", ".join(members) + "}"


def loaded(text):
    try:
        return json.loads(text.rstrip("\0"), parse_float=Decimal, parse_constant=str)
    except ValueError:
        return MISFIT


def time_of(said):
    if isinstance(said, str):
        time = datetime.fromisoformat(said)
        return time if time.tzinfo else time.replace(tzinfo=UTC)
    return datetime.fromtimestamp(0, UTC) + timedelta(seconds=said if said < 1e11 else said / 1_000)


def is_equal(cell, said, kind):
    """Compare a cell with Python's reading of its JSON."""
    if cell is None or said is None or said is MISFIT:
        return cell is said
    match kind:
        case types.StructType():
            given = {name.lower(): value for name, value in said.items()}
            return all(is_equal(cell[each.name], given.get(each.name), each.dataType) for each in kind)
        case types.MapType():
            return cell.keys() == said.keys() and all(is_equal(cell[key], said[key], kind.valueType) for key in said)
        case types.ArrayType():
            items = [said] if isinstance(said, dict) else said
            return all(is_equal(*pair, kind.elementType) for pair in zip(cell, items, strict=True))
        case types.StringType():
            return said in (cell, loaded(cell))
        case types.TimestampType():
            return cell.astimezone(UTC) == time_of(said)
        case types.DateType():
            return cell == time_of(said).date()
        case types.DecimalType():
            return cell == Decimal(said).quantize(Decimal("0.01"), ROUND_HALF_UP)
        case types.FloatType():
            is_close = math.isfinite(cell) and math.isclose(cell, float(said), rel_tol=1e-6)
            return math.isnan(cell) if said == "NaN" else is_close
        case _:
            return cell == Decimal(said)


@both_modes
@pytest.mark.parametrize(
    "schema",
    [
        f"{FIELDS}, by map<string,byte>",
        pytest.param("array<struct<n:int,all:array<int>,at:timestamp,b:byte>>", marks=pytest.mark.long),
        pytest.param("`wärme` float, at timestamp", marks=pytest.mark.long),
        pytest.param("a struct<b:array<struct<c:struct<d:array<struct<e:struct<n:byte>>>>>>>", marks=pytest.mark.long),
        pytest.param("map<string,array<struct<n:int,day:date>>>", marks=pytest.mark.long),
        pytest.param("rows array<struct<n:int,by:map<string,int>>>, all array<timestamp>", marks=pytest.mark.long),
    ],
)
def test_each_cell_equals_pythons_reading_or_its_row_has_an_error(spark, schema, is_lenient):
    random, kind = Random(os.environ.get("DEP2P_TEST_SEED", "1")), types.DataType.fromDDL(schema)
    tidy = [drawn(random, kind, 0) for _ in range(100)]
    bodies = [*tidy, *(each + random.choice(ENDINGS) for each in tidy), *(drawn(random, kind, 0.2) for _ in range(800))]
    for body, (reading, error) in zip(bodies, landed(spark, schema, bodies, is_lenient), strict=True):
        assert error or is_equal(reading, loaded(body), kind), (body, reading)
        assert not (error and body in tidy), (body, error)


@both_modes
def test_a_misfit_costs_only_its_own_value(spark, is_lenient):
    long_text = '\\"nan, ' * 20_000
    cases = [  # a member of the body, its column, and its value without and with --lenient
        ('"Wärme": 21.5', "wärme", MISFIT, 21.5),
        ('"Wärme": 1, "Wärme": 2', "wärme", MISFIT, 2),
        ('"wärme": 1, "Wärme": 2', "wärme", 1, 1),
        ('"wärme": 1e40', "wärme", MISFIT, MISFIT),
        ('"other": 1', "wärme", None, None),
        ('"b": 200', "b", MISFIT, MISFIT),
        ('"price": "1,5"', "price", MISFIT, MISFIT),
        (f'"note": "{long_text}", "price": 1234567890123456789.12', "price", *[Decimal("1234567890123456789.12")] * 2),
        ('"day": "20260131"', "day", MISFIT, date(2026, 1, 31)),
        ('"day": "31012026"', "day", MISFIT, MISFIT),
        ('"other": 1} {"b": 2', "b", MISFIT, MISFIT),
    ]
    members = [*(each[0] for each in cases), '"meta": {"at": 1767225600000}', '"wärme": nan, "b": -inf', '"b": "?"']
    *rows, nested, nan, noticed = landed(spark, FIELDS, [f'{{"n": 7, {each}}}' for each in members], is_lenient)
    for (member, name, *values), (reading, error) in zip(cases, rows, strict=True):
        wanted = (7, None, True) if values[is_lenient] is MISFIT else (7, values[is_lenient], False)
        assert (reading.n, reading[name], bool(error)) == wanted, member[:50]
    if is_lenient:
        assert (nested.reading.meta.at.timestamp(), nested.error) == (1767225600, None)
        assert (nan.reading.n, nan.error) == (7, "the field b is not of the type tinyint")
        assert math.isnan(nan.reading["wärme"])
    else:
        assert "--lenient" in rows[0].error
        assert (nested.reading.n, nested.reading.meta.at) == (7, None)
        assert nested.error == "the field meta.at is not of the type timestamp"
        assert nan.reading is noticed.reading is None


def test_a_list_of_records_and_a_bare_value_are_checked_too(spark):
    bodies = ['[{"n": 88}, {"n": 87.0}]', '{"n": 1}\0', '{"n": 1}\n{"n": 2}']
    assert landed(spark, "array<struct<n:int>>", bodies, False) == [
        ([(88,), (None,)], "the field [].n is not of the type int"),
        ([(1,)], None),
        ([(1,)], "the body has several values, and only the first is read"),
    ]
    assert landed(spark, "double", ["72F"], False) == [(None, "the body is not of the type double")]
