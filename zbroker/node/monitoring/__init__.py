"""What a node tells of itself: its log, its metrics and its HTTP port."""
