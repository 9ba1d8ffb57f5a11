"""Reads XML of a router into a tree: bounded, without DTDs, so that no entity of its own expands. Pure."""

from dataclasses import dataclass, field
from typing import Final
from xml.parsers import expat

from dep2p.errors import ProtocolError

XML_BYTES_MAX: Final = 65_536
ELEMENTS_MAX: Final = 2_048
DEPTH_MAX: Final = 24
TEXT_CHARACTERS_MAX: Final = 1_024
"""The longest text of an element. A longer one cannot be a value that is read here, so it is dropped."""


@dataclass(slots=True)
class XmlElement:
    """An element. ``name``: without its namespace. ``text``: its own, without white space around it."""

    name: str
    text: str = ""
    children: list["XmlElement"] = field(default_factory=list["XmlElement"])

    def child_text(self, name: str) -> str:
        """Return the text of the first child with the name; "" without one."""
        return next((each.text for each in self.children if each.name == name), "")

    def find_all(self, name: str) -> list["XmlElement"]:
        """Return the elements with the name anywhere below this one, in their order."""
        found: list[XmlElement] = []
        for each in self.children:
            if each.name == name:
                found.append(each)
            found.extend(each.find_all(name))
        return found


class _Builder:
    def __init__(self) -> None:
        self.root: XmlElement | None = None
        self._open: list[XmlElement] = []
        self._count = 0

    def start(self, name: str, _attributes: dict[str, str]) -> None:
        self._count += 1
        if self._count > ELEMENTS_MAX or len(self._open) >= DEPTH_MAX:
            raise ProtocolError("a router's XML has too many elements")
        element = XmlElement(name.rpartition(" ")[2])
        if self._open:
            self._open[-1].children.append(element)
        else:
            self.root = element
        self._open.append(element)

    def end(self, _name: str) -> None:
        element = self._open.pop()
        element.text = element.text.strip()

    def data(self, text: str) -> None:
        if self._open and len(self._open[-1].text) < TEXT_CHARACTERS_MAX:
            self._open[-1].text += text[:TEXT_CHARACTERS_MAX]

    def doctype(self, *_declared: object) -> None:
        raise ProtocolError("a router's XML has a DTD")


def read_xml(data: bytes) -> XmlElement:
    """Return the outermost element. Raises ProtocolError."""
    if len(data) > XML_BYTES_MAX:
        raise ProtocolError(f"a router's XML has {len(data)} bytes")
    builder = _Builder()
    parser = expat.ParserCreate(namespace_separator=" ")
    parser.StartDoctypeDeclHandler = builder.doctype
    parser.StartElementHandler = builder.start
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(data.strip(b"\0 \t\r\n"), True)  # some routers also send the zero that ends a C string
    except (expat.ExpatError, ValueError, LookupError) as error:  # the latter means an unknown encoding
        raise ProtocolError(f"a router's XML is malformed: {error}") from None
    if builder.root is None:
        raise ProtocolError("a router's XML is empty")
    return builder.root
