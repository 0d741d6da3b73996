"""The package's version. It has a module of its own, so that the lowest layers can import it."""

__version__ = "0.29.0"


def written_by(version: str) -> str:
    """Names the version that wrote something of a newer format, for the sentence that refuses it."""
    return f"zbroker {version[:40]}, which wrote it" if version else "the version that wrote it"
