"""Advice for error sentences: what to do about a node that has lost its metadata."""

REPLACE_NODE = (
    "if other voters have the metadata, start this node on an empty folder, and replace the voter if it was one; if it "
    "is the only voter, an empty folder would lose every topic: put the folder back from a copy, or fill a new cluster "
    "by `zbroker restore`"
)
