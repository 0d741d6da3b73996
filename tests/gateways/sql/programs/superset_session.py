"""Sets Superset up, sends it the requests of its pages for a database, and prints what they show.

The arguments are the URL of the database and its engine parameters.
"""

import json
import sys

from flask_migrate import upgrade
from sqlalchemy.engine import make_url
from superset.app import create_app

app = create_app()
app.config["WTF_CSRF_ENABLED"] = False
with app.app_context():
    upgrade()
    security = app.appbuilder.sm
    app.appbuilder.add_permissions(update_perms=True)
    security.sync_role_definitions()
    security.add_user("admin", "Ada", "Admin", "admin@example.org", security.find_role("Admin"), "admin")

browser = app.test_client()
browser.post("/login/", data={"username": "admin", "password": "admin"})


def ask(path, **body):
    reply = browser.post(path, json=body) if body else browser.get(path)
    if reply.status_code not in (200, 201):
        sys.exit(f"{path}: {reply.status_code} {reply.text}")
    return reply.json


url = make_url(sys.argv[1])
source = {
    "database_name": "plant",
    "engine": "postgresql",
    "configuration_method": "dynamic_form",
    "parameters": {name: getattr(url, name) for name in ("host", "port", "username", "password", "database")},
    "extra": json.dumps({"engine_params": json.loads(sys.argv[2])}),
}
ask("/api/v1/database/test_connection/", **source)
database = ask("/api/v1/database/", **source)["id"]
schemas = ask(f"/api/v1/database/{database}/schemas/")["result"]
tables = ask(f"/api/v1/database/{database}/tables/?q=(schema_name:public)")["result"]
table = ask(f"/api/v1/database/{database}/table_metadata/?name=ovens&schema=public")
preview = ask("/api/v1/sqllab/execute/", database_id=database, schema="public", sql=table["selectStar"])
dataset = ask("/api/v1/dataset/", database=database, schema="public", table_name="ovens")["id"]
samples = ask(f"/datasource/samples?datasource_type=table&datasource_id={dataset}", filters=[])
time = {"columnType": "BASE_AXIS", "expressionType": "SQL", "sqlExpression": "_timestamp", "label": "_timestamp"}
query = {
    "columns": [time | {"timeGrain": "PT1M"}],
    "metrics": [
        {"expressionType": "SIMPLE", "aggregate": "AVG", "column": {"column_name": "celsius"}, "label": "mean"}
    ],
    "filters": [{"col": "_timestamp", "op": "TEMPORAL_RANGE", "val": "2026-03-02T12:00:30 : 2026-03-03T00:00:00"}],
    "row_limit": 1000,
}
chart = ask("/api/v1/chart/data", datasource={"id": dataset, "type": "table"}, queries=[query])
factory = ask("/api/v1/database/", **source | {"database_name": "factory settings", "extra": "{}"})["id"]


def months_of(view, database):
    """Returns the months of 2026 beside those of 2025, along the dataset's default time."""
    dataset = ask("/api/v1/dataset/", database=database, schema="public", table_name=view)
    column, year = dataset["data"]["main_dttm_col"], "2026-01-01 : 2027-01-01"
    query = {
        "columns": [time | {"sqlExpression": column, "label": column, "timeGrain": "P1M"}],
        "metrics": [{"expressionType": "SIMPLE", "aggregate": "SUM", "column": {"column_name": "kwh"}, "label": "kwh"}],
        "filters": [{"col": column, "op": "TEMPORAL_RANGE", "val": year}],
        "time_range": year,
        "time_offsets": ["1 year ago"],
        "extras": {"time_grain_sqla": "P1M"},
    }
    months = ask("/api/v1/chart/data", datasource={"id": dataset["id"], "type": "table"}, queries=[query])
    return sorted([row[column], row["kwh"], row["kwh__1 year ago"]] for row in months["result"][0]["data"])


found = {
    "schemas": schemas,
    "tables": [one["value"] for one in tables],
    "columns": [one["name"] for one in table["columns"]],
    "preview": preview["data"],
    "samples": samples["result"]["data"],
    "chart": sorted(chart["result"][0]["data"], key=lambda row: row["_timestamp"]),
    "months": months_of("energy", factory),
    "months_of_dates": months_of("dates", database),
}
print(json.dumps(found))
