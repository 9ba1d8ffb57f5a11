"""The calls of a router's service that map ports (WANIPConnection:1 and :2), as SOAP. Pure."""

from collections.abc import Mapping
from ipaddress import AddressValueError, IPv4Address
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.errors.pickling import reduce_error
from dep2p.protocols.port_mapping.model import InternalPort, checked_host
from dep2p.protocols.port_mapping.upnp.xml_tree import read_xml

_ESCAPES: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})  # `html` has tables of half a megabyte
_SOAP: Final = "http://schemas.xmlsoap.org/soap/envelope/"
MAPPING_NAME: Final = "dep2p"
"""The text beside the mapping in the router's own pages."""

INVALID_ARGS: Final = 402
NO_SUCH_ENTRY: Final = 714
CONFLICT: Final = 718
ONLY_PERMANENT: Final = 725
_REASONS: Final = {
    401: "the router has no such call",
    402: "the router did not understand the request",
    501: "the router's call failed",
    606: "the router's settings do not allow it",
    714: "the router has no such mapping",
    715: "the router maps no port for all senders",
    716: "the router chooses the external port itself",
    718: "another machine has the external port",
    724: "the router maps a port to the same number only",
    725: "the router supports only permanent mappings",
    728: "the router has no free ports",
    729: "the router's own mappings are in conflict with it",
}


class UpnpFaultError(Exception):
    """The router refuses a call. ``code``: of UPnP, for example 718."""

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    def __init__(self, code: int) -> None:
        super().__init__(_REASONS.get(code, f"the router answers with code {code}"))
        self.code: int = code


def encode_call(service_type: str, name: str, arguments: Mapping[str, str]) -> bytes:
    """Return the body of a call."""
    inside = "".join(f"<{key}>{value.translate(_ESCAPES)}</{key}>" for key, value in arguments.items())
    return (
        f'<?xml version="1.0"?>\r\n<s:Envelope xmlns:s="{_SOAP}" '
        's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
        f'<u:{name} xmlns:u="{service_type}">{inside}</u:{name}></s:Body></s:Envelope>\r\n'
    ).encode()


def decode_call_answer(body: bytes, name: str) -> dict[str, str]:
    """Return what a call gives. Raises UpnpFaultError when the router refuses, ProtocolError."""
    root = read_xml(body)
    if root.name != "Envelope":
        raise ProtocolError("an answer to a call is not a SOAP envelope")
    for fault in root.find_all("UPnPError")[:1]:
        code = fault.child_text("errorCode")
        if not (code.isascii() and code.isdecimal() and len(code) <= 4):
            raise ProtocolError("a router's error has no code")
        raise UpnpFaultError(int(code))
    for answer in root.find_all(f"{name}Response")[:1]:
        return {each.name: each.text for each in answer.children}
    raise ProtocolError(f"the response to {name} is malformed")


def mapping_key(port: InternalPort, external_port: int) -> dict[str, str]:
    """The arguments that name a mapping: DeletePortMapping, GetSpecificPortMappingEntry."""
    return {
        "NewRemoteHost": "",
        "NewExternalPort": str(external_port),
        "NewProtocol": port.transport.upper(),
    }


def mapping_arguments(port: InternalPort, external_port: int, own_host: str, lifetime_s: int) -> dict[str, str]:
    """The arguments of AddPortMapping and AddAnyPortMapping. ``lifetime_s`` 0: for good."""
    return mapping_key(port, external_port) | {
        "NewInternalPort": str(port.port),
        "NewInternalClient": own_host,
        "NewEnabled": "1",
        "NewPortMappingDescription": MAPPING_NAME,
        "NewLeaseDuration": str(lifetime_s),
    }


def external_host_of(answer: Mapping[str, str]) -> str:
    """Return the address of GetExternalIPAddress; "" when the router names none that a machine can have."""
    try:
        return checked_host(IPv4Address(answer.get("NewExternalIPAddress", "")))
    except AddressValueError, ProtocolError:
        return ""


def reserved_port_of(answer: Mapping[str, str]) -> int:
    """Return the external port that AddAnyPortMapping has given. Raises ProtocolError."""
    text = answer.get("NewReservedPort", "")
    port = int(text) if text.isascii() and text.isdecimal() and len(text) <= 5 else 0
    if not 0 < port < 65_536:
        raise ProtocolError("the router names no external port")
    return port


def is_own_entry(answer: Mapping[str, str], port: InternalPort, own_host: str) -> bool:
    """Whether an answer of GetSpecificPortMappingEntry is about a mapping to this node."""
    return answer.get("NewInternalClient") == own_host and answer.get("NewInternalPort") == str(port.port)


def is_made_by_hand(answer: Mapping[str, str]) -> bool:
    """Whether such an entry is a lasting one under another name, as the router's owner would make it."""
    return is_permanent_entry(answer) and answer.get("NewPortMappingDescription", MAPPING_NAME) != MAPPING_NAME


def is_permanent_entry(answer: Mapping[str, str]) -> bool:
    """Whether such an entry has no lease."""
    return answer.get("NewLeaseDuration") == "0"
