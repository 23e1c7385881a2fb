"""What every layer needs and none owns: files, text, units and operating systems."""
