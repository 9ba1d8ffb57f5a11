"""The D-codes of rights, tokens and sealed content."""

from typing import Final

from dep2p.errors.codes.model import EXIT_FAILED, EXIT_NOT_FOUND, EXIT_REFUSED, ErrorInfo

RIGHTS_ROWS: Final = (
    ErrorInfo(
        "D4040",
        "a right is missing",
        "The member's certificate, or the program's token, does not have the right that the cause names. "
        "Nothing was done.",
        "Ask an admin of the realm for that right, or the daemon's owner for a token that has it.",
        403,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D4041",
        "no such token",
        "The daemon has issued no token of that name, or its owner has revoked it.",
        "List the tokens with `dep2p token ls`.",
        404,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D4042",
        "the name of the token is taken",
        "Each token of a daemon needs a unique name, and keeps it even after it has expired.",
        "To replace the token, run `dep2p token revoke NAME`, and create it again with the same name, which keeps the "
        "positions of its durable subscriptions. A different program needs a different name.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D4043",
        "the tokens file cannot be used",
        "The daemon cannot read or write tokens.json in its data directory. A token whose revocation it could not "
        "write stays revoked only until the daemon restarts.",
        "Check the file's mode and the free space, and repeat the command. Deleting the file revokes all issued "
        "tokens.",
        500,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D4044",
        "the key for a sealed payload is missing",
        "The node's settings seal this name for a role whose current key the node does not have: its own role is "
        "lower, or no admin has started an epoch since the last removal. Nothing was sent.",
        "Compare [sealed] with the node's role in `dep2p realm ledger`; `dep2p realm rotate` starts an epoch.",
        409,
        EXIT_REFUSED,
    ),
)
