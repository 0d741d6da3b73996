import java.sql.*;
import java.time.OffsetDateTime;

/** Arguments: a JDBC URL, a user and a password. Prints what test_drivers.py expects. */
public class Ovens {
    public static void main(String[] arguments) throws SQLException {
        try (Connection db = DriverManager.getConnection(arguments[0], arguments[1], arguments[2])) {
            System.out.println("valid " + db.isValid(60));
            DatabaseMetaData catalog = db.getMetaData();
            print("table", catalog.getTables(null, "public", "%", new String[] {"TABLE"}), "TABLE_NAME");
            print("column", catalog.getColumns(null, "public", "ovens", "c%"), "COLUMN_NAME", "TYPE_NAME");
            print("primary key", catalog.getPrimaryKeys(null, "public", "ovens"), "COLUMN_NAME");
            print("foreign key", catalog.getImportedKeys(null, "public", "ovens"), "FK_NAME");

            PreparedStatement warm = db.prepareStatement(
                "select _timestamp, celsius from ovens where _key = ? and _timestamp > ? and celsius > ?");
            // From its fifth run on, the driver names the statement and asks for binary results.
            for (int run = 0; run < 7; run++) {
                warm.setString(1, "oven-1");
                warm.setTimestamp(2, Timestamp.from(OffsetDateTime.parse("2026-03-02T12:00Z").toInstant()));
                warm.setDouble(3, 100);
                for (ResultSet rows = warm.executeQuery(); rows.next(); ) {
                    System.out.println("warm " + rows.getTimestamp(1).toInstant() + " " + rows.getDouble(2));
                }
            }

            // In a transaction, a fetch size has the driver take a result in pieces.
            db.setAutoCommit(false);
            db.setReadOnly(true);
            PreparedStatement some = db.prepareStatement("select celsius from ovens where _key = any(?) order by 1");
            some.setArray(1, db.createArrayOf("text", new String[] {"oven-1", "oven-2"}));
            some.setFetchSize(2);
            print("piece", some.executeQuery(), "celsius");
            db.commit();
            try {
                db.createStatement().execute("delete from ovens");
            } catch (SQLException refusal) {
                System.out.println("refused " + refusal.getSQLState());
            }
        }
    }

    static void print(String label, ResultSet rows, String... columns) throws SQLException {
        while (rows.next()) {
            StringBuilder line = new StringBuilder(label);
            for (String column : columns) line.append(" ").append(rows.getString(column));
            System.out.println(line);
        }
    }
}
