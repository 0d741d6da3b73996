"""Prints 400 days of simulated hourly readings, in the form of `influx -format csv`."""

import math
import time

HOUR_S = 3600
YEAR_S = 365.25 * 24 * HOUR_S

end = int(time.time()) // HOUR_S * HOUR_S
print("name,time,topic,kw,kwh,celsius")
for roof, peak_kw in {"roof01": 8, "roof02": 5, "roof17": 12}.items():
    kwh = 1000.0
    for hours_ago in range(400 * 24, 0, -1):
        seconds = end - hours_ago * HOUR_S
        sun = max(0.0, -math.cos(2 * math.pi * seconds / (24 * HOUR_S)))
        season = 0.6 - 0.4 * math.cos(2 * math.pi * seconds / YEAR_S)
        kw = peak_kw * sun * season
        if roof == "roof02" and hours_ago == 100 * 24:  # a new inverter counts from 0
            kwh = 0.0
        kwh += kw
        print(f"mqtt_consumer,{seconds * 10**9},solar/{roof}/state,{kw:.3f},{kwh:.3f},{20 + 4 * kw:.1f}")
