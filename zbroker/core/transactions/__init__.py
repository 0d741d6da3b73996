"""The coordinator of transactions: `records` is what it stores, and `coordinator` what it decides. Both are pure."""
