"""The files of `dep2p value load`, as users save them."""

import pytest

from dep2p import encode_body
from dep2p.cli.commands.state.value import _loaded
from dep2p.cli.commands.state.value_file import CsvLayout
from dep2p.cli.framework.errors import CliError


def load(tmp_path, content, name="list.csv", **layout):
    (path := tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return {key: encode_body(value) for key, value in _loaded("prices", path, CsvLayout(**layout)).items()}


@pytest.mark.parametrize(
    ("content", "layout"),
    [
        ("tea,1.10\n007,90\n", {}),
        ("\ufeffsku;price\r\ntea;1.10\r\n;\r\n\r\n007;90", {}),
        ('sep=;\n"sku"; "price";\n tea ; "1.10";\n007;90;\n', {}),
        ("sku;price\ntea;1,10\n007;90\n", {"kind": "decimal-comma"}),
        ("tea;1,10\n007;90\n", {"kind": "decimal-comma"}),
        ("sku\tprice\rtea\t1.10\r007\t90\r", {}),
        ('Price,Name,SKU\n1.10,"a, b",tea\n90,,007\n', {"key": "sku", "value": "price"}),
        ("price,sku\n1.10,tea\n90,007\n", {"key": "sku"}),
        ("sku,2027\ntea,1.10\n007,90\n", {"has_header": True}),
        ('\ufeff{"tea": 1.10,\r\n "007": 90}', {"name": "list"}),
    ],
)
def test_each_form_gives_the_same_values(tmp_path, content, layout):
    assert load(tmp_path, content, **layout) == {"tea": b"1.10", "007": b"90"}


@pytest.mark.parametrize(
    ("content", "layout"), [("a,1.250", {}), ("a;1.250\nb;0.5", {}), ("a;1.250", {"kind": "number"})]
)
def test_three_decimals_are_taken_where_the_point_is_clear(tmp_path, content, layout):
    assert load(tmp_path, content, **layout)["a"] == b"1.250"


def test_with_decimal_commas_a_point_separates_thousands(tmp_path):
    assert load(tmp_path, "a;1.250\nb;1.250,5", kind="decimal-comma") == {"a": b"1250", "b": b"1250.5"}
    with pytest.raises(CliError, match=r"line 2: '1\.20' is not a number with a decimal comma"):
        load(tmp_path, "a;1\nb;1.20", kind="decimal-comma")


def test_another_encoding_gets_its_own_remedy(tmp_path):
    with pytest.raises(CliError) as raised:
        load(tmp_path, "käse,1".encode("cp1252"))
    assert "CSV UTF-8" in raised.value.tries[0]


def test_text_stays_text(tmp_path):
    assert load(tmp_path, "a,007\nb,1e3\n", kind="text", has_header=False) == {"a": b"007", "b": b"1e3"}
    assert load(tmp_path, "id,city\na,Bern\nb,true\n", has_header=True) == {"a": b"Bern", "b": b"true"}


@pytest.mark.parametrize(
    ("content", "name", "words"),
    [
        ("", "a.csv", "has no values"),
        ("{}", "a.json", "has no values"),
        ("sku;price\ntea;1,20\n", "a.csv", "line 2: '1,20' is not a plain number.*--type decimal-comma"),
        ("sku;price\ntea;990\nbike;1.250\n", "a.csv", "line 3: the point in '1.250' could separate thousands"),
        ("tea,1\njam,n/a\n", "a.csv", "line 2: 'n/a'"),
        ("tea,1\njam,\n", "a.csv", "line 2: 'jam' has no value"),
        ("tea,1\n\ntea,2\n", "a.csv", "line 3: the key 'tea' is also in line 1"),
        ("tea,1\n*,2\n", "a.csv", "line 2: '\\*' cannot be a key"),
        ("tea,1\njam,1,20\n", "a.csv", "line 1 has 2 of 3 columns"),
        ("Prices\nsku,price\ntea,1\n", "a.csv", "line 1 has 1 of 2 columns"),
        ("a,b,c\n1,2,3\n", "a.csv", "--key and --value"),
        ("id,city\na,Bern\n", "a.csv", "--header or --no-header"),
        ('tea,"1\n', "a.csv", "line 1: unexpected end"),
        ("tea,1".encode("utf-16"), "a.csv", "UTF-8"),
        ('{"a": 1, "a": 2}', "a.json", "appears twice"),
        ('{"a": NaN}', "a.json", "NaN"),
        ('{"a": ""}', "a.json", "empty value"),
        ('{"a": 1,\n}', "a.json", "line 1, column 8"),
        ("[1]", "a.json", "one object"),
    ],
)
def test_a_doubtful_file_is_refused_with_its_place(tmp_path, content, name, words):
    with pytest.raises(CliError, match=words):
        load(tmp_path, content, name)
