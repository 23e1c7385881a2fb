"""The page on which a person without a terminal takes part in a study.

    server          the routes, behind the guards of `dashboard.loopback`
    choices         the invitation, the site and the table, up to the approval
    uploads         receives a table from the browser
    kept            what the page stores in the state directory
    participation   the site's node, which runs as `p2pfl join` in a child process
    commands        starts such processes, and reads what they say
    progress        how its run stands, in a person's words
    results         the result, and the files that can be saved
    one_instance    leads a second start to the page that is open already

The page checks and approves with the functions of `p2pfl join`, and leaves all else to the commands
themselves. It never approves a study that brings code.
"""
