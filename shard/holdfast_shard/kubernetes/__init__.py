"""The programs that the Helm chart runs beside the servers. They are not a public interface."""
