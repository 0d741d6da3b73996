"""Averages each sensor's readings by the minute with Spark's structured streaming, until Ctrl-C.

    pip install pyspark
    zbroker topic create readings; zbroker topic create averages
    python spark_windows.py localhost:9092 ./checkpoint
    echo hall1:21.5 | zbroker produce readings --key-separator :

After a restart, Spark goes on from the offsets and the open windows in its checkpoint.
"""

import sys

import pyspark
from pyspark.sql import SparkSession
from pyspark.sql import functions as f

servers, checkpoint = sys.argv[1:]

spark = (
    SparkSession.builder.appName("minute-averages")
    .config("spark.jars.packages", f"org.apache.spark:spark-sql-kafka-0-10_2.13:{pyspark.__version__}")
    .config("spark.sql.shuffle.partitions", 2)
    .config("spark.ui.enabled", False)
    .getOrCreate()
)

readings = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", servers)
    .option("subscribe", "readings")
    .option("startingOffsets", "earliest")
    .load()
    .select("key", "timestamp", f.col("value").cast("string").cast("double").alias("reading"))
)

averages = (
    readings.withWatermark("timestamp", "10 seconds")
    .groupBy("key", f.window("timestamp", "1 minute"))
    .agg(f.avg("reading").alias("average"), f.count("reading").alias("readings"))
    .select("key", f.to_json(f.struct("window.start", "average", "readings")).alias("value"))
)

(
    averages.writeStream.format("kafka")
    .outputMode("update")
    .option("kafka.bootstrap.servers", servers)
    .option("topic", "averages")
    .option("checkpointLocation", checkpoint)
    .start()
    .awaitTermination()
)
