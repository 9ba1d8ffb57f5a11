"""The queue store in MySQL or MariaDB."""
