"""Administrative requests, and the audit logging of actions on other clients' locks and sessions."""
