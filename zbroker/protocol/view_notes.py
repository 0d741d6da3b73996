"""How a coordinator knows a view's group: the metadata of its offsets have the view's definition, as JSON."""

NOTE_TAG = "view"
_NOTE_START = f'{{"kind":"{NOTE_TAG}"'


def is_view_note(metadata: str) -> bool:
    """Returns whether a view has committed an offset with these metadata."""
    return metadata.startswith(_NOTE_START)
