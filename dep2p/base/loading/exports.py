"""Makes the names that a package imports its public ones."""

from types import LazyImportType, ModuleType

from dep2p.base.loading.distributions import HAS_NODE


def export_names(namespace: dict[str, object]) -> None:
    """Set a package's ``__all__``, without loading its lazy imports.

    Type checkers read the imports of the form ``name as name``. A computed ``__all__`` in the package would hide those.
    """
    namespace["__all__"] = sorted(
        name
        for name, value in namespace.items()
        if (name[0] != "_" or name == "__version__") and value is not export_names and type(value) is not ModuleType
    )
    if not HAS_NODE and namespace["__name__"] == "dep2p":  # `help` loads every name, and dep2p-client lacks the node's
        namespace["__dir__"] = lambda: [name for name, value in namespace.items() if type(value) is not LazyImportType]
