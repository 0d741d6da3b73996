"""How a coordinator knows a view's group: the metadata of its offsets have the view's definition, as JSON."""

NOTE_TAG = "view"
_NOTE_START = f'{{"kind":"{NOTE_TAG}"'
FINAL_ROWS_TAG = "final_rows"
_FINAL_ROWS_START = f'{{"kind":"{FINAL_ROWS_TAG}"'


def is_view_note(metadata: str) -> bool:
    """Returns whether a view has committed an offset with these metadata."""
    return metadata.startswith(_NOTE_START)


def is_final_rows_note(metadata: str) -> bool:
    """Returns whether an offset only stores which rows of a view are final. It is no reader's position."""
    return metadata.startswith(_FINAL_ROWS_START)
