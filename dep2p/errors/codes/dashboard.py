"""The D-codes of the web dashboard and of the site of the documents."""

from typing import Final

from dep2p.errors.codes.model import EXIT_NOT_FOUND, EXIT_REFUSED, ErrorInfo

DASHBOARD_ROWS: Final = (
    ErrorInfo(
        "D6020",
        "the dashboard is switched off",
        "The daemon's configuration has enabled = false in [dashboard].",
        "Set it to true and restart the daemon, or use the terminal: `dep2p top`.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D6021",
        "this browser is not logged in",
        "A link works once and is valid for five minutes; a login lasts until login_ttl_s in [dashboard] or logout.",
        "Get a new link: `dep2p dashboard`.",
        401,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D6022",
        "this login may not do that",
        "The login is read-only, or this call of the control API is not available from the dashboard.",
        "Use the command line, or a link from `dep2p dashboard` without --read-only.",
        403,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D6023",
        "the request comes from a foreign web page",
        "Its Host or Origin is neither this machine's loopback nor url in [dashboard].",
        "Open the link from `dep2p dashboard`. Behind a reverse proxy, set url in [dashboard].",
        403,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D6024",
        "the documents are not built",
        "An installed package includes the built pages. A checkout has only the Markdown in docs/.",
        "Run `make docs` in the checkout.",
        500,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D6025",
        "the command needs another package",
        "The package dep2p-client does not include a node, and includes the command line only with the `cli` extra.",
        "Install dep2p-client[cli] for commands that talk to a daemon, or the package dep2p for all commands. "
        "Both come from the files of a release or from the sources: see docs/howto/install.md.",
        500,
        EXIT_NOT_FOUND,
    ),
)
