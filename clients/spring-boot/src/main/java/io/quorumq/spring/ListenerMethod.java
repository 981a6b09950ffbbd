package io.quorumq.spring;

import io.quorumq.client.LeasedRecord;
import io.quorumq.client.Runner;
import io.quorumq.client.StoredRecord;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Parameter;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import org.springframework.aop.SpringProxy;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.scope.ScopedProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Async;
import org.springframework.util.Assert;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StringValueResolver;

/** A bean's method with {@link QuorumqListener}, which it turns into handlers of a runner. */
final class ListenerMethod {
  private static final ReflectionUtils.MethodFilter LISTENERS =
      method -> !annotations(method).isEmpty();

  private final Object bean;
  private final Class<?> beanClass;
  private final Method method;

  /** The method as the bean's proxy has it, so that advice such as a transaction applies. */
  private final Method invocable;

  private final Class<?>[] parameterTypes;

  private ListenerMethod(Object bean, Class<?> beanClass, Method method) {
    this.bean = bean;
    this.beanClass = beanClass;
    this.method = method;
    invocable = AopUtils.selectInvocableMethod(method, bean.getClass());
    ReflectionUtils.makeAccessible(invocable);
    parameterTypes = method.getParameterTypes();
  }

  /** Finds the listeners by the types of all beans, so that lazy beans are included. */
  static List<ListenerMethod> findAll(ConfigurableListableBeanFactory beans) {
    List<ListenerMethod> found = new ArrayList<>();
    for (String name : beans.getBeanNamesForType(Object.class)) {
      Class<?> type = targetClass(beans, name);
      if (type != null && !ScopedProxyUtils.isScopedTarget(name)) {
        for (Method method : MethodIntrospector.selectMethods(type, LISTENERS)) {
          found.add(new ListenerMethod(beans.getBean(name), type, method));
        }
      }
    }
    return found;
  }

  /** Adds a handler for each annotation of the method. */
  void register(Runner runner, StringValueResolver placeholders) {
    try {
      checkInvocation();
      for (QuorumqListener listener : annotations(method)) {
        register(runner, listener, placeholders);
      }
    } catch (IllegalArgumentException e) {
      throw new IllegalStateException(
          "Invalid @QuorumqListener on " + method + ": " + e.getMessage(), e);
    }
  }

  private void register(Runner runner, QuorumqListener listener, StringValueResolver placeholders) {
    String topic = placeholders.resolveStringValue(listener.topic());
    String name = placeholders.resolveStringValue(listener.subscription());
    int concurrency = Integer.parseInt(placeholders.resolveStringValue(listener.concurrency()));
    Runner.Subscription<Object> subscription = runner.on(topic, name, bodyType());
    subscription.concurrency(concurrency);
    if (listener.declare()) {
      subscription.declare();
    }
    if (method.getReturnType() == void.class) {
      subscription.handle((body, record) -> invoke(body, record));
    } else {
      subscription.reply((body, record) -> invoke(body, record));
    }
  }

  private void checkInvocation() {
    Class<?> result = method.getReturnType();
    boolean isAsynchronous =
        Future.class.isAssignableFrom(result)
            || ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null
            || AnnotatedElementUtils.hasAnnotation(method, Async.class)
            || AnnotatedElementUtils.hasAnnotation(beanClass, Async.class);
    Assert.isTrue(
        !isAsynchronous,
        "its record would be acknowledged before the work is done. Wait for the work in the method,"
            + " and set concurrency to process several records at once");
    Assert.isTrue(
        !(AopUtils.isCglibProxy(bean) && Modifier.isFinal(method.getModifiers())),
        "the bean's proxy cannot forward a final method");
  }

  /** Returns the type of the parameter that is not the record, or Void to ignore the body. */
  private Type bodyType() {
    List<Parameter> bodies =
        Stream.of(method.getParameters()).filter(each -> !isRecord(each.getType())).toList();
    Assert.isTrue(bodies.size() <= 1, "it may take only the body and the LeasedRecord");
    return bodies.isEmpty()
        ? Void.class
        : GenericTypeResolver.resolveType(bodies.getFirst().getParameterizedType(), beanClass);
  }

  private Object invoke(Object body, LeasedRecord record) throws Exception {
    Object[] arguments =
        Stream.of(parameterTypes).map(type -> isRecord(type) ? record : body).toArray();
    try {
      return invocable.invoke(bean, arguments);
    } catch (InvocationTargetException e) {
      // The method's own exception is the reason of the retry, or the text of the reply.
      ReflectionUtils.rethrowException(e.getCause());
      throw e;
    }
  }

  private static Class<?> targetClass(ConfigurableListableBeanFactory beans, String name) {
    Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
    boolean isProxy = type != null && SpringProxy.class.isAssignableFrom(type);
    return isProxy ? AopProxyUtils.ultimateTargetClass(beans.getBean(name)) : type;
  }

  private static Set<QuorumqListener> annotations(Method method) {
    return AnnotatedElementUtils.findMergedRepeatableAnnotations(method, QuorumqListener.class);
  }

  private static boolean isRecord(Class<?> type) {
    return StoredRecord.class.isAssignableFrom(type);
  }
}
