"""The fork server, which starts ranks with torch already imported."""
