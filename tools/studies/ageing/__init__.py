"""Ages a simulated cluster by a year, and checks that its state and traffic do not grow.

`life` has the calendar, `workload` the clients' checked requests, and `measures` the comparison
between the second and the last month.
"""
