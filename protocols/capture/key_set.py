"""An ordered set of fixed-size keys, with which copies compare their contents. It may be partly on disk. Pure.

A key's *rank* is its index in the set, and the *fingerprint* of a range is the sum of its keys' hashes.

It is a B-tree. Each node knows the count of the keys below it, the sum of their hashes, and bounds of their values, so
a rank or a fingerprint costs one descent. A leaf packs its keys into bytes, because Python objects would take five
times the memory. A full leaf is deflated by columns: consecutive seqnos of one author then take a tenth of their size.

An owner with a disk stores the `snapshot`s, and calls `evict`. Any method may then raise `PageNeededError`, and has
changed nothing if it does: the owner loads the page, and calls it again. Invariant: a node is out of memory only if its
stored page is current. It holds because each change marks its whole path, and `evict` spares marked nodes.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from dep2p.base.encoding.planes import from_planes, to_planes
from dep2p.errors.pickling import reduce_error

_LEAF_KEYS: Final = 256
_CHILDREN: Final = 32
_DEFLATE_BITS: Final = -13
"""The zlib setting for raw deflate with a window the size of one leaf, which is quick to set up."""
_VALUE_BYTES: Final = 7
_VALUE_END: Final = 1 << 8 * _VALUE_BYTES
_FINGERPRINT_MASK: Final = 2**64 - 1
_SPARE_PAGES: Final = 512
"""The number of pages that may be loaded or stored before `evict` frees any."""
PAGE_BITS: Final = 37
_CHANGING: Final = 1 << PAGE_BITS - 1
"""A bit in the number of each page that will probably be rewritten soon, which is any but a full leaf of the tree.

It keeps such pages apart in the store, so that deleting them leaves no holes among the lasting pages.
"""
_LOW: Final = attrgetter("low")


def _hash(key: bytes) -> int:
    return int.from_bytes(blake2b(key, digest_size=8).digest())


@lru_cache(maxsize=8)  # a comparison looks up one key of a leaf after the other
def _inflated(content: bytes, width: int) -> bytes:
    return from_planes(zlib.decompress(content, _DEFLATE_BITS), width)


class NodeLink(NamedTuple):
    """The entry for one child in a stored page of the tree. `_Node` describes the fields."""

    low: bytes
    is_leaf: bool
    size: int
    total: int
    least: int
    most: int
    page: int


class StoredKeys(NamedTuple):
    """What is needed to reopen a `KeySet` from disk: the link to its root page, and its counter of page numbers."""

    root: NodeLink
    last_page: int


_LINKS: Final = msgpack.Decoder(list[NodeLink])


class _Node(Struct, eq=False, gc=False):
    low: bytes = b""
    """The separator key: greater than all keys of earlier siblings, and at most this node's lowest key.

    It is unused in a first child.
    """
    is_leaf: bool = True
    size: int = 0
    total: int = 0
    """The sum of the keys' hashes."""
    least: int = _VALUE_END
    most: int = 0
    """A lower and an upper bound of the values below this node. Removing a key does not narrow them."""
    page: int = 0
    """The number of the node's page on disk; 0 until a snapshot first includes the node."""
    content: "bytes | list[_Node] | None" = None
    """The children of an inner node, or the packed entries of a leaf; None while the node is only on disk.

    A leaf's bytes are compressed if they are shorter than ``size`` entries would be.
    """
    changed: int = 0
    """The number of the first snapshot that includes this node's latest change."""
    is_used: bool = True

    def link(self) -> NodeLink:
        return NodeLink(
            self.low, self.is_leaf, self.size, self.total & _FINGERPRINT_MASK, self.least, self.most, self.page
        )


class PageNeededError(Exception):
    """A method of `KeySet` needs a page that is only on disk. Read the page, `supply` it, and repeat the call."""

    def __init__(self, keys: "KeySet", node: _Node) -> None:
        self.keys: KeySet = keys
        self.page: int = node.page
        self._node = node
        self._changed = node.changed

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    @property
    def is_open(self) -> bool:
        """Whether the page still has to be loaded. Another task may have loaded it, and even changed it."""
        return self._node.content is None and self._node.changed == self._changed

    def supply(self, page: bytes) -> None:
        """Give the key set the bytes of the missing page, as read from disk. `is_open` must be true."""
        assert self.is_open
        self._node.content = page if self._node.is_leaf else [_Node(*each) for each in _LINKS.decode(page)]
        self.keys.spare_pages += 1


class KeySnapshot(NamedTuple):
    """The changes of a set since its last stored snapshot."""

    number: int
    head: StoredKeys
    pages: dict[int, bytes | None]
    """The new content of each changed page, by its number. None means that the page is to be deleted."""


class KeySet:
    """A sorted set of keys of ``key_bytes`` bytes. Each key maps to an integer below 2**56, which is not hashed."""

    def __init__(self, key_bytes: int, stored: StoredKeys | None = None) -> None:
        self.key_bytes: Final = key_bytes
        self.spare_pages: int = 0
        self._width = key_bytes + _VALUE_BYTES
        self._next_snapshot = 1
        self._stored_snapshot = 0
        self._root = self._new_node(b"", b"") if stored is None else _Node(*stored.root)
        self._last_page = self._last_stored_page = 0 if stored is None else stored.last_page
        self._freed: list[int] = []

    def __len__(self) -> int:
        return self._root.size

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def get(self, key: bytes) -> int | None:
        """Return the value of a key, or None."""
        _, entries, at = self._find(key)
        entry = entries[at : at + self._width]
        return int.from_bytes(entry[self.key_bytes :]) if entry and entry[: self.key_bytes] == key else None

    # Changes

    def add(self, key: bytes, value: int = 0) -> bool:
        """Add a key, and return whether it is new. A known key keeps its value."""
        if len(key) != self.key_bytes:
            raise ValueError(f"a key has {len(key)} bytes instead of {self.key_bytes}")
        before = len(self)
        self.add_all([key], [value])
        return len(self) > before

    def add_all(self, keys: Sequence[bytes], values: Sequence[int]) -> None:
        """Add keys that are in ascending order. Those that fall into the same leaf share one descent of the tree."""
        done = 0
        while done < len(keys):
            path, entries, at = self._find(keys[done])
            if entries.startswith(keys[done], at):
                done += 1
                continue
            end = min(len(keys), done + 1 + max(0, _LEAF_KEYS - path[-1].size))
            if end > done + 1 and (bound := entries[at : at + self.key_bytes] or self._bound_after(path)):
                end = bisect_left(keys, bound, done + 1, end)
            self._insert(path, entries, at, keys[done:end], values[done:end])
            done = end

    def _bound_after(self, path: list[_Node]) -> bytes:
        """Return the lowest key that belongs after the tree's leaf at the end of ``path``; empty for the last leaf."""
        for child, parent in pairwise(reversed(path)):
            children = self._children(parent)
            if child is not children[-1]:
                return children[children.index(child) + 1].low
        return b""

    def _insert(self, path: list[_Node], entries: bytes, at: int, keys: Sequence[bytes], values: Sequence[int]) -> None:
        added = [key + value.to_bytes(_VALUE_BYTES) for key, value in zip(keys, values, strict=True)]
        path[-1].content = b"".join([entries[:at], *added, entries[at:]])
        total, least, most = sum(map(_hash, keys)), min(values), max(values)
        for node in path:
            node.size += len(keys)
            node.total += total
            node.changed = self._next_snapshot
            node.least, node.most = min(node.least, least), max(node.most, most)
        if path[-1].size > _LEAF_KEYS:
            self._split(path, at + (len(keys) - 1) * self._width)

    def _split(self, path: list[_Node], at: int) -> None:
        """Split a full node. Keys mostly arrive in ascending order, so a split at the new key leaves full nodes
        behind."""
        full = path.pop()
        entries, cut = self._entries(full), max(at, _LEAF_KEYS // 2 * self._width)
        right = self._new_node(entries[cut : cut + self.key_bytes], entries[cut:])
        left = self._new_node(full.low, entries[:cut], full.total - right.total)
        left.content = self._deflated(entries[:cut])
        while path:
            self._free(full)
            children = self._children(path[-1])
            at = children.index(full)
            children[at : at + 1] = left, right
            if len(children) <= _CHILDREN:
                return
            full, cut = path.pop(), max(at + 1, _CHILDREN // 2)
            left, right = self._new_node(full.low, children[:cut]), self._new_node(children[cut].low, children[cut:])
        self._free(full)
        self._root = self._new_node(b"", [left, right])

    def _new_node(self, low: bytes, content: bytes | list[_Node], total: int | None = None) -> _Node:
        node = _Node(low, isinstance(content, bytes), content=content, changed=self._next_snapshot)
        if isinstance(content, bytes):
            values = [value for _, value in self._decoded(content, 0)]
            node.size, node.total = len(values), self._sum(content) if total is None else total
            node.least, node.most = min(values, default=_VALUE_END), max(values, default=0)
        else:
            node.size, node.total = sum([each.size for each in content]), sum([each.total for each in content])
            node.least, node.most = min([each.least for each in content]), max([each.most for each in content])
        return node

    def discard(self, key: bytes) -> None:
        """Remove a key if it is there."""
        self.discard_all([key])

    def discard_all(self, keys: Sequence[bytes]) -> None:
        """Remove ``keys``, which must be in ascending order. Absent keys are ignored.

        If the set is on disk, look the keys up first, so that no missing page interrupts the removal.
        """
        done = 0
        while done < len(keys):
            path, entries, start = self._find(keys[done])
            end = start
            while done < len(keys) and end < len(entries) and entries[end : end + self.key_bytes] == keys[done]:
                end += self._width
                done += 1
            if end == start:
                done += 1
            else:
                path[-1].content = entries[:start] + entries[end:]
                self._subtract(path, entries[start:end])

    def _subtract(self, path: list[_Node], removed: bytes) -> None:
        total = self._sum(removed) if path[-1].content else path[-1].total
        for node in path:
            node.size -= len(removed) // self._width
            node.total -= total
            node.changed = self._next_snapshot
        while path and not path[-1].size:
            self._free(empty := path.pop())
            if path:
                self._children(path[-1]).remove(empty)
            else:
                self._root = self._new_node(b"", b"")

    def _free(self, node: _Node) -> None:
        if node.page:
            self._freed.append(node.page)

    # Ranges

    def items(self, low: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """Yield the keys from ``low`` upwards, each with its value. The set must not change meanwhile."""
        for entries in self._leaves(self._root, low, range(_VALUE_END)):
            yield from self._decoded(entries, self._offset(entries, low))

    def with_values(self, values: range, low: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """Yield those `items` whose values are in a range. It is cheap if neighbouring keys have similar values."""
        for entries in self._leaves(self._root, low, values):
            yield from [each for each in self._decoded(entries, self._offset(entries, low)) if each[1] in values]

    def _leaves(self, node: _Node, low: bytes, values: range) -> Iterator[bytes]:
        if node.most < values.start or node.least >= values.stop:
            return
        if node.is_leaf:
            yield self._entries(node)
        else:
            children = self._children(node)
            for child in children[bisect_right(children, low, 1, key=_LOW) - 1 :]:
                yield from self._leaves(child, low, values)

    def rank(self, bound: bytes) -> int:
        """Return the number of keys below a bound."""
        if not bound:  # so the summary of a whole set needs no page
            return 0
        path, _, at = self._find(bound)
        rank = at // self._width
        for parent, child in pairwise(path):
            children = self._children(parent)
            rank += sum([each.size for each in children[: children.index(child)]])
        return rank

    def key_at(self, rank: int) -> bytes:
        """Return the key at a zero-based index in ascending order."""
        leaf, at, _ = self._place(rank)
        return self._entries(leaf)[at : at + self.key_bytes]

    def fingerprint(self, start: int, end: int) -> int:
        """Return the 64-bit sum of the hashes of the sorted keys from index ``start`` up to, but without, ``end``."""
        return (self._sum_below(end) - self._sum_below(start)) & _FINGERPRINT_MASK

    def _sum_below(self, rank: int) -> int:
        if not 0 < rank < len(self):
            return self._root.total if rank else 0
        leaf, at, before = self._place(rank)
        entries = self._entries(leaf)
        if at * 2 < len(entries):
            return before + self._sum(entries[:at])
        return before + leaf.total - self._sum(entries[at:])

    def _place(self, rank: int) -> tuple[_Node, int, int]:
        """Return the leaf with the key at index ``rank``, the key's byte offset, and the hash sum of earlier leaves."""
        node, before = self._root, 0
        while not node.is_leaf:
            children, at = self._children(node), 0
            while rank >= children[at].size and at < len(children) - 1:
                rank -= children[at].size
                before += children[at].total
                at += 1
            node = children[at]
        return node, rank * self._width, before

    def _find(self, bound: bytes) -> tuple[list[_Node], bytes, int]:
        """Return the path from the root to the leaf for the key ``bound``, that leaf's entries, and a byte offset.

        The offset is where the key is among the entries, or where it would be inserted.
        """
        node = self._root
        path = [node]
        while not node.is_leaf:
            children = self._children(node)
            node = children[bisect_right(children, bound, 1, key=_LOW) - 1]
            path.append(node)
        entries = self._entries(node)
        return path, entries, self._offset(entries, bound)

    # The content of nodes

    def _children(self, node: _Node) -> list[_Node]:
        node.is_used = True
        if not isinstance(node.content, list):
            raise PageNeededError(self, node)
        return node.content

    def _entries(self, leaf: _Node) -> bytes:
        leaf.is_used = True
        if not isinstance(leaf.content, bytes):
            raise PageNeededError(self, leaf)
        if len(leaf.content) == leaf.size * self._width:
            return leaf.content
        return _inflated(leaf.content, self._width)

    def _deflated(self, entries: bytes) -> bytes:
        return min(entries, zlib.compress(to_planes(entries, self._width), 1, _DEFLATE_BITS), key=len)

    def _decoded(self, entries: bytes, start: int) -> Iterator[tuple[bytes, int]]:
        size, width = self.key_bytes, self._width
        for at in range(start, len(entries), width):
            yield entries[at : at + size], int.from_bytes(entries[at + size : at + width])

    def _offset(self, entries: bytes, bound: bytes) -> int:
        size, width = self.key_bytes, self._width
        if entries[-width:-_VALUE_BYTES] < bound:
            return len(entries)
        return width * bisect_left(range(0, len(entries), width), bound, key=lambda at: entries[at : at + size])

    def _sum(self, entries: bytes) -> int:
        return sum([_hash(entries[at : at + self.key_bytes]) for at in range(0, len(entries), self._width)])

    # On disk

    def snapshot(self) -> KeySnapshot:
        """Return the tree's root and its changed or freed pages, to write to disk.

        Until `stored` is called, later snapshots include these pages too.
        """
        pages: dict[int, bytes | None] = {}
        root = self._encode(self._root, pages)
        pages.update(dict.fromkeys(self._freed))
        self._next_snapshot += 1
        return KeySnapshot(self._next_snapshot - 1, StoredKeys(root, self._last_page), pages)

    def _encode(self, node: _Node, pages: dict[int, bytes | None]) -> NodeLink:
        if node.changed > self._stored_snapshot:
            assert node.content is not None
            is_full_leaf = node.is_leaf and len(node.content) < node.size * self._width
            # A stored page gets a new number, so that the store writes neighbouring rows. One of a snapshot that has
            # failed keeps its number, or retries on a full disk would pile up pages to remove.
            if node.page & ~_CHANGING <= self._last_stored_page:
                self._free(node)
                self._last_page += 1
                node.page = self._last_page if is_full_leaf else self._last_page | _CHANGING
            if isinstance(node.content, list):
                pages[node.page] = msgpack.encode([self._encode(each, pages) for each in node.content])
            else:
                pages[node.page] = node.content if is_full_leaf else self._deflated(node.content)
        return node.link()

    def stored(self, snapshot: KeySnapshot) -> None:
        """Record that the latest snapshot is on disk, so that its pages may be evicted and are not written again."""
        assert snapshot.number == self._next_snapshot - 1
        self._stored_snapshot, self._last_stored_page = snapshot.number, snapshot.head.last_page
        self._freed = [page for page in self._freed if snapshot.pages.get(page, b"") is not None]
        self.spare_pages += len(snapshot.pages)

    def evict(self) -> None:
        """If many pages are in memory, free the pages that are on disk and were not used since the last eviction."""
        if self.spare_pages > _SPARE_PAGES:
            self.spare_pages = 0
            self._evict(self._root)

    def _evict(self, node: _Node) -> None:
        if not node.is_used and node.changed <= self._stored_snapshot:
            node.content = None
        elif isinstance(node.content, list):
            for child in node.content:
                if child.content is not None:
                    self._evict(child)
        node.is_used = False
