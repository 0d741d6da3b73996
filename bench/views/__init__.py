"""`python -m bench views`: views beside PostgreSQL's materialized views and stream apps."""
