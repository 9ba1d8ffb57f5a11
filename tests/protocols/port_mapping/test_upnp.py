"""UPnP: the search, addresses that must be on the router, XML that does no harm, and the calls."""

import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dep2p.errors import ProtocolError
from dep2p.protocols.port_mapping.model import InternalPort
from dep2p.protocols.port_mapping.upnp.calls import (
    UpnpFaultError,
    decode_call_answer,
    encode_call,
    external_host_of,
    is_own_entry,
    mapping_arguments,
    reserved_port_of,
)
from dep2p.protocols.port_mapping.upnp.description import mapping_services
from dep2p.protocols.port_mapping.upnp.http_answer import RouterHttp
from dep2p.protocols.port_mapping.upnp.search import (
    ANSWER_BYTES_MAX,
    SEARCHED,
    RouterUrl,
    decode_search_answer,
    encode_search,
    router_url,
)
from dep2p.protocols.port_mapping.upnp.xml_tree import DEPTH_MAX, ELEMENTS_MAX, XML_BYTES_MAX, read_xml

ROUTER = "192.168.1.1"
AT = RouterUrl(ROUTER, 5000, "/desc/root.xml")
IP1, IP2, PPP = (
    f"urn:schemas-upnp-org:service:{name}" for name in ("WANIPConnection:1", "WANIPConnection:2", "WANPPPConnection:1")
)
TCP = InternalPort("tcp", 4001)


def found(location: str, st_header: str = SEARCHED[0]) -> bytes:
    head = "HTTP/1.1 200 OK\r\nCACHE-CONTROL: max-age=120"
    return f"{head}\r\nst: {st_header}\r\nLocation: {location}\r\nUSN: x\r\n\r\n".encode()


def description(*services: tuple[str, str], extra: str = "") -> bytes:
    inner = "".join(
        f"<service><serviceType>{kind}</serviceType><controlURL> {url}\n</controlURL></service>"
        for kind, url in services
    )
    return (
        f'<?xml version="1.0"?><root xmlns="urn:schemas-upnp-org:device-1-0">{extra}<device><deviceList><device>'
        f"<serviceList>{inner}</serviceList></device></deviceList></device></root>"
    ).encode()


def test_a_search_names_what_is_searched_and_its_answer_where_the_description_is() -> None:
    lines = encode_search(SEARCHED[1], "239.255.255.250", 1).split(b"\r\n")
    assert lines[0] == b"M-SEARCH * HTTP/1.1"
    assert b'MAN: "ssdp:discover"' in lines
    assert f"ST: {SEARCHED[1]}".encode() in lines
    assert lines[-2:] == [b"", b""]
    url = decode_search_answer(found(f"http://{ROUTER}:5000/desc/root.xml?a=1"), ROUTER)
    assert url == RouterUrl(ROUTER, 5000, "/desc/root.xml?a=1")
    assert decode_search_answer(found(f"http://{ROUTER}"), ROUTER) == RouterUrl(ROUTER, 80, "/")


@pytest.mark.parametrize(
    "location",
    [
        "http://192.168.1.2:5000/x",
        "http://127.0.0.1:80/x",
        "http://169.254.169.254/latest/meta-data",
        "http://router.example/x",
        f"http://{ROUTER}.evil.example/x",
        f"http://{ROUTER}@10.0.0.1/x",
        f"http://user:pass@{ROUTER}/x",
        f"https://{ROUTER}/x",
        f"file://{ROUTER}/etc/passwd",
        f"gopher://{ROUTER}/x",
        f"http://{ROUTER}:99999/x",
        f"http://{ROUTER}:80:80/x",
        f"http://{ROUTER}/a b",
        f"http://{ROUTER}/a\tb",
        f"http://{ROUTER}/#x",
        f"http://{ROUTER}/{'x' * 600}",
        "http://[::ffff:192.168.1.1]/x",
        "http://3232235777/x",
        "//evil",
        "/x",
        "",
    ],
)
def test_an_address_that_is_not_on_the_router_is_refused(location: str) -> None:
    with pytest.raises(ProtocolError):
        decode_search_answer(found(location), ROUTER)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"NOTIFY * HTTP/1.1\r\n\r\n",
        b"HTTP/1.1 404 Not Found\r\n\r\n",
        found(f"http://{ROUTER}/x", "upnp:rootdevice"),
        found(f"http://{ROUTER}/x").ljust(ANSWER_BYTES_MAX + 1),
        found(f"http://{ROUTER}/x").replace(b"USN", b"A: b\r\n" * 100 + b"USN"),
    ],
    ids=range(6),
)
def test_what_is_no_answer_to_the_search_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_search_answer(data, ROUTER)


def test_the_best_service_comes_first_and_relative_addresses_are_the_descriptions() -> None:
    services = mapping_services(
        description((PPP, "/ppp"), ("urn:x:other:1", "/o"), (IP1, "ip"), (IP2, f"http://{ROUTER}:6000/ip2")), AT
    )
    assert [(each.service_type, each.control.text) for each in services] == [
        (IP2, f"http://{ROUTER}:6000/ip2"),
        (IP1, f"http://{ROUTER}:5000/desc/ip"),
        (PPP, f"http://{ROUTER}:5000/ppp"),
    ]
    assert [each.has_any_port for each in services] == [True, False, False]
    based = mapping_services(description((IP1, "ctl"), extra=f"<URLBase>http://{ROUTER}:7000/b/</URLBase>"), AT)
    assert based[0].control.text == f"http://{ROUTER}:7000/b/ctl"


def test_a_service_that_is_called_elsewhere_is_left_out() -> None:
    assert mapping_services(description((IP1, "http://10.0.0.9/ctl"), (PPP, "//evil/x")), AT) == ()
    with pytest.raises(ProtocolError):
        mapping_services(description((IP1, "/ctl"), extra="<URLBase>http://10.0.0.9/</URLBase>"), AT)
    assert len(mapping_services(description(*[(IP1, f"/{n}") for n in range(50)]), AT)) == 4


LAUGHS = b'<!DOCTYPE r [<!ENTITY a "ha"><!ENTITY b "&a;&a;&a;">]><root>&b;</root>'


@pytest.mark.parametrize(
    "data",
    [
        LAUGHS,
        b'<!DOCTYPE r SYSTEM "http://10.0.0.1/x"><root/>',
        b'<!DOCTYPE r [<!ENTITY x SYSTEM "file:///etc/passwd">]><root>&x;</root>',
        b"<!DOCTYPE r><root/>",
        "<!DOCTYPE r><root/>".encode("utf-16"),
        b"<root>&unknown;</root>",
        b"<root>",
        b"<root/><root/>",
        b"",
        b"\xff\xfe\xff",
        b'<?xml version="1.0" encoding="klingon"?><root/>',
        b"<root>" + b"<a/>" * (ELEMENTS_MAX + 1) + b"</root>",
        b"<a>" * (DEPTH_MAX + 1) + b"</a>" * (DEPTH_MAX + 1),
        b"<root/>".ljust(XML_BYTES_MAX + 1),
    ],
    ids=range(14),
)
def test_xml_with_a_dtd_or_without_bounds_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        read_xml(data)


def test_xml_is_read_without_its_namespaces_and_long_texts_are_cut() -> None:
    root = read_xml(b'<s:a xmlns:s="urn:x" b="c"><d> x &amp; y </d><e><d>' + b"z" * 9_000 + b"</d></e></s:a>")
    assert (root.name, root.child_text("d"), root.child_text("none")) == ("a", "x & y", "")
    texts = [each.text for each in root.find_all("d")]
    assert texts[0] == "x & y"
    assert len(texts[1]) < 9_000


def answer(name: str, inner: str) -> bytes:
    return (
        '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>'
        f'<u:{name} xmlns:u="{IP1}">{inner}</u:{name}></s:Body></s:Envelope>'
    ).encode()


def fault(code: str) -> bytes:
    return answer("x", f"<detail><UPnPError><errorCode>{code}</errorCode></UPnPError></detail>")


def test_a_call_has_its_arguments_and_its_answer_is_read() -> None:
    body = encode_call(IP1, "AddPortMapping", mapping_arguments(TCP, 5001, "192.168.1.7", 3_600))
    [call] = read_xml(body).find_all("AddPortMapping")
    assert {each.name: each.text for each in call.children} == {
        "NewRemoteHost": "",
        "NewExternalPort": "5001",
        "NewProtocol": "TCP",
        "NewInternalPort": "4001",
        "NewInternalClient": "192.168.1.7",
        "NewEnabled": "1",
        "NewPortMappingDescription": "dep2p",
        "NewLeaseDuration": "3600",
    }
    assert b"&lt;b&gt;" in encode_call(IP1, "X", {"a": "<b>"})
    assert decode_call_answer(answer("AddPortMappingResponse", ""), "AddPortMapping") == {}
    entry = decode_call_answer(
        answer(
            "YResponse", "<NewInternalClient>192.168.1.7</NewInternalClient><NewInternalPort>4001</NewInternalPort>"
        ),
        "Y",
    )
    assert is_own_entry(entry, TCP, "192.168.1.7")
    assert not is_own_entry(entry, TCP, "192.168.1.8")


def test_a_fault_has_its_code() -> None:
    with pytest.raises(UpnpFaultError) as caught:
        decode_call_answer(fault("718"), "AddPortMapping")
    assert caught.value.code == 718
    for code in ("", "-1", "99999999", "x"):
        with pytest.raises(ProtocolError):
            decode_call_answer(fault(code), "AddPortMapping")
    for body in (b"<html/>", answer("OtherResponse", ""), LAUGHS):
        with pytest.raises(ProtocolError):
            decode_call_answer(body, "AddPortMapping")


def test_external_addresses_and_ports_are_checked() -> None:
    assert external_host_of({"NewExternalIPAddress": "198.51.100.9"}) == "198.51.100.9"
    for host in ("", "0.0.0.0", "127.0.0.1", "router", "198.51.100.9.1", "224.1.1.1", "1" * 500):
        assert external_host_of({"NewExternalIPAddress": host}) == ""
    assert reserved_port_of({"NewReservedPort": "5001"}) == 5001
    for port in ("", "0", "65536", "-1", "x", "²"):
        with pytest.raises(ProtocolError):
            reserved_port_of({"NewReservedPort": port})


@pytest.mark.parametrize("ends_with_length", [True, False])
def test_an_http_answer_is_read_from_any_pieces(ends_with_length: bool) -> None:
    length = "Content-Length: 5\r\n" if ends_with_length else ""
    whole = f"HTTP/1.1 200 OK\r\n{length}\r\nhello".encode()
    rng = random.Random(3)
    for _ in range(50):
        http = RouterHttp()
        sent = http.get(RouterUrl(ROUTER, 5000, "/d"))
        assert sent.startswith(b"GET /d HTTP/1.1\r\nHost: 192.168.1.1:5000\r\n")
        cuts = sorted(rng.sample(range(1, len(whole)), 4))
        pieces = [whole[a:b] for a, b in zip([0, *cuts], [*cuts, len(whole)], strict=True)]
        done = [http.feed(piece) for piece in pieces]
        assert done[:-1] == [False] * 4
        assert done[-1] or http.feed(b"")
        assert http.answer() == (200, b"hello")


def test_a_call_over_http_names_its_action() -> None:
    sent = RouterHttp().call(RouterUrl(ROUTER, 80, "/c"), f"{IP1}#X", b"<a/>")
    assert f'SOAPAction: "{IP1}#X"'.encode() in sent
    assert sent.endswith(b"\r\n\r\n<a/>")


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"SSH-2.0-x\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel",
        b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * 10_000,
        b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * (XML_BYTES_MAX + 1),
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    ],
    ids=range(6),
)
def test_http_without_an_end_or_bounds_is_refused(data: bytes) -> None:
    http = RouterHttp()
    http.get(AT)
    with pytest.raises(ProtocolError):
        if not http.feed(data):
            http.feed(b"")


@given(st.binary(max_size=400))
def test_garbage_raises_protocol_errors_only(data: bytes) -> None:
    http = RouterHttp()
    http.get(AT)
    readers: list[Callable[[bytes], object]] = [
        read_xml,
        http.feed,
        lambda each: decode_search_answer(each, ROUTER),
        lambda each: decode_call_answer(each, "X"),
        lambda each: mapping_services(each, AT),
        lambda each: router_url(each.decode("latin-1"), ROUTER, AT),
    ]
    for read in readers:
        try:
            read(data)
        except ProtocolError, UpnpFaultError:
            pass


@given(st.text(max_size=200))
def test_any_text_is_a_url_on_the_router_or_none(text: str) -> None:
    try:
        url = router_url(text, ROUTER, AT)
    except ProtocolError:
        return
    assert url.host == ROUTER
    assert url.path.startswith("/")
    RouterHttp().get(url)
