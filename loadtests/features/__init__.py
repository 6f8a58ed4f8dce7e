"""The cost of each feature against a control. ``stage`` has the meter, and the other modules have the probes."""
