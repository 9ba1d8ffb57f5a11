"""Each cell of a landed reading has what its body said, or its row has an error."""

import json
import math
import os
from datetime import UTC, date, datetime, timedelta
from decimal import ROUND_HALF_UP, Decimal
from random import Random

import pytest
from pyspark.sql import types

from dep2p.spark.landing.rows import table_rows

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
ODD_TIMES += ["1767225600.25", '"2026-01-31T12:00Z"']  # these are odd only inside a list or an inner object
ODD_SHAPES = ["null", "true", '""', "[]", "{}", "[1,[2]]", '{"n":1}']
ENDINGS = ["\r\n", "\0", '{"n":1}', '\n{"n":', ',{"n":1}', "[1]", "]", "}", ',"n":1']


def messages_of(spark, bodies):
    listed = ",".join(each.encode().hex() for each in bodies)
    return spark.sql(f"SELECT unhex(col) AS value, now() AS publishedAt FROM explode(split('{listed}', ','))")


def landed(spark, schema, bodies, is_lenient):
    return table_rows(messages_of(spark, bodies), schema, is_lenient=is_lenient).select("reading", "error").collect()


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
    return datetime.fromtimestamp(0, UTC) + timedelta(seconds=float(said if said < 1e11 else said / 1_000))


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
    else:
        assert "--lenient" in rows[0].error
        assert (nested.reading.n, nested.reading.meta.at) == (7, None)
        assert nested.error == "the field meta.at is not of the type timestamp"
    for row in (nan, noticed):
        assert (row.reading.n, row.error) == (7, "the field b is not of the type tinyint")
    assert math.isnan(nan.reading["wärme"])


def test_a_spelling_that_spark_refuses_keeps_the_reading_and_takes_no_namesake(spark):
    bodies = ['{"t": 21.5, "n": 87.0}', '{"t": 19.5, "n": "low"}', '{"T": 1767225600, "n": 87.0}', '{"n": 87.0} {}']
    assert landed(spark, "t double, n int", bodies, False) == [
        ((21.5, 87), None),
        ((19.5, None), "the field n is not of the type int"),
        ((None, 87), "the field t has its name in another case, which needs --lenient"),
        ((None, 87), "the body has several values, and only the first is read"),
    ]
    assert landed(spark, "int", ["87.0"], False) == [(87, None)]


def test_a_number_that_is_hardly_a_time_is_not_guessed_to_be_one(spark):
    times = ["21.5", '"1200"', '"202601311200"', "1767225600000"]
    rows = landed(spark, "at timestamp, n int", [f'{{"at": {each}, "n": 87.0}}' for each in times], False)
    assert rows[:3] == [((None, 87), "the field at is not of the type timestamp")] * 3
    assert (rows[3][0][0].timestamp(), rows[3][1]) == (1767225600, None)


def test_a_list_of_records_and_a_bare_value_are_checked_too(spark):
    bodies = ['[{"n": 88}, {"n": 87.0}]', '{"n": 1}\0', '{"n": 1}\n{"n": 2}']
    assert landed(spark, "array<struct<n:int>>", bodies, False) == [
        ([(88,), (None,)], "the field [].n is not of the type int"),
        ([(1,)], None),
        ([(1,)], "the body has several values, and only the first is read"),
    ]
    assert landed(spark, "double", ["72F"], False) == [(None, "the body is not of the type double")]


def cells(spark, schema, bodies, is_lenient, *expressions, **options):
    """Return the values of SQL expressions for each body, and whether its row has an error."""
    rows = table_rows(messages_of(spark, bodies), schema, is_lenient=is_lenient, **options)
    return [tuple(each) for each in rows.selectExpr(*expressions, "error IS NOT NULL").collect()]


@both_modes
def test_a_field_never_takes_the_value_of_another_that_differs_in_case(spark, is_lenient):
    assert cells(spark, "T double", ['{"t": 1767225600, "T": null}'], is_lenient, "reading.T") == [(None, False)]
    spark.conf.set("spark.sql.caseSensitive", "true")
    try:
        both = cells(spark, "t long, T double", ['{"t": 5}', '{"T": 2.5}'], is_lenient, "reading.t", "reading.T")
    finally:
        spark.conf.unset("spark.sql.caseSensitive")
    assert both == [(5, None, False), (None, 2.5, False)]


@both_modes
def test_usual_times_are_read_and_keep_the_other_fields(spark, is_lenient):
    times_us = {
        "1767225600.25": 1767225600_250000,
        "1767225600.1234562": 1767225600_123456,  # Python's time.time()
        '"2026-01-01T00:00Z"': 1767225600_000000,
        '"2026-01-01T01:00+01:00"': 1767225600_000000,
    }
    bodies = [f'{{"c": 21.5, "at": {each}}}' for each in times_us]
    read = cells(spark, "c double, at timestamp", bodies, is_lenient, "reading.c", "unix_micros(reading.at)")
    assert read == [(21.5, each, False) for each in times_us.values()]
    bare = cells(spark, "timestamp", [*times_us, "1767225600"], is_lenient, "unix_micros(reading)")
    assert bare == [(each, False) for each in (*times_us.values(), 1767225600_000000)]


@both_modes
def test_a_mended_time_hides_no_other_misfit(spark, is_lenient):
    bodies = ['{"at": 1767225600.25, "c": "warm"}', '{"at": 1767225600.25, "all": [{"at": true}]}']
    rows = cells(spark, "c double, at timestamp, all array<struct<at:timestamp>>", bodies, is_lenient)
    assert rows == [(True,), (True,)]


@both_modes
def test_a_cell_that_other_engines_refuse_is_null_with_an_error(spark, is_lenient):
    bodies = [
        '{"counts": {"a": 1, "a": 2}}',
        '{"inner": {"all": [{"a": 1, "a": 2}]}}',
        '{"at": "0001-01-01T00:00:00+01:00"}',
        '{"at": "9999-12-31T23:30:00-01:00"}',
    ]
    schema = "counts map<string,int>, inner struct<all:array<map<string,int>>>, at timestamp"
    parts = ("reading.counts", "get(reading.inner.all, 0)", "reading.at")
    assert cells(spark, schema, bodies, is_lenient, *parts) == [(None, None, None, True)] * len(bodies)


@both_modes
@pytest.mark.parametrize("parses_variants", [True, False])
def test_a_variant_holds_an_object_unless_its_table_has_texts(spark, is_lenient, parses_variants):
    parts = ("try_variant_get(reading, '$.c', 'double')", "schema_of_variant(reading) = 'STRING'")
    rows = cells(spark, "variant", ['{"c": 21.5}', "on"], is_lenient, *parts, parses_variants=parses_variants)
    assert rows == [(21.5, False, False) if parses_variants else (None, True, False), (None, True, False)]


@both_modes
def test_spellings_of_other_languages_keep_their_values(spark, is_lenient):
    wanted = {
        '"at": "2026-01-31 12:00:00 JST"': "2026-01-31 03:00:00",
        '"at": "2026-01-31 12:00:00 PST"': "2026-01-31 20:00:00",
        '"at": "2026-01-31 12:00:00 Etc/GMT+5"': "2026-01-31 17:00:00",
        '"at": "9999-12-31T23:59:59Z"': "9999-12-31 23:59:59",
        '"day": "2026-01-31 12:00:00 +0000 UTC"': "2026-01-31",  # Go
        '"day": "2026-01-31T12:00:00+01:00[Europe/Berlin]"': "2026-01-31",  # Java
        '"day": "2026-07-31 12:00:00 CEST"': "2026-07-31",
        '"level": 21.50': "21.5",  # a GROUP BY would otherwise split at an upgrade
    }
    schema = "at timestamp, day date, level string, uptime interval day to second"
    text = "concat_ws('', string(reading.at), string(reading.day), reading.level)"
    rows = cells(spark, schema, [f"{{{each}}}" for each in wanted], is_lenient, text)
    assert rows == [(each, False) for each in wanted.values()]
