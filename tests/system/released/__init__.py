"""What an earlier release wrote and said goes on working: its logs, its directories, its servers and SDKs."""
