package io.quorumq.client;

import java.time.Instant;
import java.time.OffsetDateTime;
import java.time.ZonedDateTime;
import java.util.Set;
import tools.jackson.core.JsonParser;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.BeanProperty;
import tools.jackson.databind.DeserializationConfig;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.cfg.DateTimeFeature;
import tools.jackson.databind.deser.ValueDeserializerModifier;
import tools.jackson.databind.deser.std.DelegatingDeserializer;

/**
 * Refuses a number for a point in time, unless the mapper or the field writes numbers itself.
 * Jackson would read it as seconds, although most programs that send one mean milliseconds.
 */
final class TimesAsText extends ValueDeserializerModifier {
  private static final long serialVersionUID = 1;
  private static final Set<Class<?>> TIMES =
      Set.of(Instant.class, OffsetDateTime.class, ZonedDateTime.class);

  @Override
  public ValueDeserializer<?> modifyDeserializer(
      DeserializationConfig config, BeanDescription.Supplier type, ValueDeserializer<?> usual) {
    boolean isText =
        TIMES.contains(type.getBeanClass())
            && !config.isEnabled(DateTimeFeature.WRITE_DATES_AS_TIMESTAMPS);
    return isText ? new WithoutNumbers(usual) : usual;
  }

  private static final class WithoutNumbers extends DelegatingDeserializer {
    WithoutNumbers(ValueDeserializer<?> usual) {
      super(usual);
    }

    @Override
    protected ValueDeserializer<?> newDelegatingInstance(ValueDeserializer<?> usual) {
      return new WithoutNumbers(usual);
    }

    @Override
    public ValueDeserializer<?> createContextual(
        DeserializationContext context, BeanProperty field) {
      ValueDeserializer<?> contextual = super.createContextual(context, field);
      boolean isNumeric = findFormatOverrides(context, field, handledType()).getShape().isNumeric();
      return isNumeric ? contextual.getDelegatee() : contextual;
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) {
      if (parser.currentToken().isNumeric()) {
        return context.reportInputMismatch(this, "a time must be RFC 3339 text, not a number");
      }
      return super.deserialize(parser, context);
    }
  }
}
