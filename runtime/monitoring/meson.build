# In layer order: a directory may depend only on those above it.
subdir('metrics')
subdir('report')
subdir('collector')
subdir('dashboard')

monitoring_sources = [metrics_sources, report_sources, collector_sources, dashboard_sources]
